"""Manifests with the plans of large runs."""

from msgspec.structs import replace

from p2ptrain.planning.group import with_cycles
from p2ptrain.protocol.manifest import Manifest, Plan

LARGE = Manifest(
    name="large",
    task="text",
    task_config={
        "schema": "blob:",
        "data": "shared",
        "batch_size": 16,
        "context": 1024,
        "data_bytes": 10**11,
    },
    codec="auto",
    tokens=2_500_000_000,
    plan=Plan(parameters=125 * 10**6, device="RTX 3060", step_s=1.0, exchange_s=100.0, exchange_steps=16),
)

DOZEN = with_cycles(
    replace(LARGE, strategy="diloco", tokens=36 * 10**9, plan=replace(LARGE.plan, people=12, hours=4))
)
