"""What is added to today's modules as they are imported. All paths are relative to `p2ptrain`."""

SPLIT: dict[str, list[str]] = {
    "_bench.local_swarm": ["_bench.pipe"],
    "cli._about.update": ["_operations.updating", "installation"],
    "cli._common.context": ["_operations.home", "_operations.tasks.loading", "_operations.data.search"],
    "cli._common.options": ["_operations.swarms.manifests"],
    "cli._computer.bench": ["_bench.throughput", "_bench.tables"],
    "cli._everyday.choosing": [
        "_operations.data.files",
        "_operations.plans.planner",
        "_operations.swarms.creating",
    ],
    "cli._everyday.foreground": ["cli._everyday.front_door.first_swarm"],
    "cli._everyday.logs": ["cli._results.history"],
    "cli._everyday.start": ["_operations.stopping"],
    "cli._results.credit": ["_operations.results.credit"],
    "cli._results.evaluate": [
        "_operations.results.models",
        "_operations.results.choosing",
        "_operations.results.sampling",
    ],
    "cli._results.export": ["_operations.results.exporting"],
    "cli._swarms.invite": ["_operations.swarms.invites"],
    "cli._swarms.join": ["_operations.swarms.joining", "cli._swarms.joining"],
    "cli._swarms.publish": ["_operations.swarms.publishing"],
    "cli._tasks.advise": ["_operations.plans.advice"],
    "cli._tasks.simulate": ["cli._tasks.simulated"],
    "cli._tasks.strategy": ["_operations.tasks.descriptions"],
    "cli._tasks.task": ["_operations.tasks.listing"],
    "cli._tasks.task_compare": ["_operations.tasks.comparing"],
    "cli._tasks.task_train": ["cli._tasks.task_compare"],
    "coordination.catch_up": ["coordination.global_weights"],
    "coordination.finalisation": [
        "coordination.setting_types",
        "coordination.claims",
        "coordination.stragglers",
        "coordination.base_strategy",
    ],
    "coordination.outer_step": ["coordination.error_feedback", "coordination.deltas"],
    "coordination.pacing": ["coordination.averaging_rule", "coordination.budget", "_compat.former_constants"],
    "coordination.speedup": ["coordination.gauges"],
    "daemon.driver": ["daemon.training.blinder"],
    "net.addresses": ["net.routes", "net.address_book", "net.interfaces"],
    "net.reach.hole_punching": ["net.reach._observed_address", "net.reach._upgrades"],
    "node.early_stopping": ["node._ending.best", "node._ending.company", "node._ending.settling"],
    "node.node": ["node._checkpoints"],
    "scripts.attached": ["scripts.link"],
    "sim.conformance": ["sim.faulty_learners"],
    "strategies.diloco": [
        "strategies.diloco._config",
        "strategies.diloco._evaluation",
        "strategies.diloco._memory",
        "strategies.diloco._result",
        "strategies.diloco._steps",
        "strategies.diloco._strategy",
    ],
    "strategies.gossip": [],
    "tasks._data.batches.stream": ["tasks._data.batches.datasets", "tasks._data.batches.shard_set"],
    "tasks._data.records.hub_text": ["_compat.reader1.shards"],
    "tasks._data.records.record_files": ["tasks._data.records.json_files"],
    "tasks._data.shards.hub_survey": ["_compat.reader1.shards"],
    "tasks._data.shards.text": ["_compat.reader1.shards"],
    "tasks._data.storage.supply": ["trainer.process._shard_link"],
    "tasks._data.tokens.corpus": [
        "tasks._data.records.cache",
        "tasks._data.records.plain",
        "_compat.reader1.corpus",
    ],
    "tasks._data.tokens.template": ["tasks._data.records.plain"],
    "tasks._table.columns": [
        "tasks._data.sources.cells",
        "tasks._table.schema",
        "tasks._table.inputs",
        "tasks._table.reading",
        "tasks._table.own_table",
        "tasks._data.sources.rows",
        "_compat.reader1.table",
    ],
    "tasks._table.own_table": ["_compat.reader1.table"],
    "tasks.own_files": ["tasks._data.sources.account", "tasks._data.sources.splits"],
    "tasks.pictures": [
        f"tasks._pictures.{name}"
        for name in ("config", "index", "reading", "inputs", "examples", "answering")
    ],
    "tasks.table": [
        *(
            f"tasks._table.{name}"
            for name in ("config", "own_table", "examples", "recipe", "model", "export", "schema", "columns")
        ),
        "_compat.reader1.table",
    ],
    "tasks.text": ["tasks.models.pretrained", "tasks._data.config"],
    "trainer.data.assigned": ["tasks._data.batches.assigned"],
    "trainer.data.loader": ["tasks._data.batches.selection"],
    "trainer.result": ["trainer.sentences", "trainer.sampling", "trainer.export_files"],
    "trainer.training.learning_rate": [
        "trainer.training.gradients",
        "trainer.training.slow_momentum",
        "coordination.averaging_rule",
    ],
    "trainer.training.micro_batches": ["trainer.training.memory"],
    "trainer.training.optimizer": ["trainer.training.muon"],
    "trainer.training.step_rules": ["trainer.training.auxiliary_heads"],
}
"""Modules that took released names along when they were split off."""

METHODS = {
    "_bench.local_swarm": {"LocalDaemon": {"look": "refresh"}},
    "coordination.catch_up": {"CatchUp": {"look": "fetch_furthest"}},
    "coordination.contract": {"Context": {"ledger": "reports"}},
    "coordination.deadlines": {"FailureDetector": {"hear": "record"}},
    "coordination.download_queue": {"DownloadQueue": {"take": "complete"}},
    "coordination.pair_exchange": {"Exchange": {"hear": "classify"}},
    "coordination.progress": {
        "Progress": {"take": "update", "look": "evaluate", "look_if_due": "evaluate_if_due", "tell": "report"}
    },
    "coordination.stragglers": {"Stragglers": {"look": "update"}},
    "coordination.terms.failover": {"Failover": {"hear": "on_idle"}},
    "swarm.blob_index": {"BlobIndex": {"pin_for_head": "pin_for_result"}},
    "daemon.driver": {"Driver": {"store_register": "store_catalogue"}},
    "daemon.reporting.recorder": {"NoteLog": {"take": "add"}},
    "net.blobs.chunks": {"ChunkScheduler": {"take": "assign"}},
    "net.channel.link": {"PendingFrames": {"take": "pop"}},
    "net.channel.traffic": {"TransferRates": {"look": "sample"}},
    "net.members.state_gossip": {"StateGossip": {"tell_all": "broadcast"}},
    "net.members.swarm_state": {"SwarmStateStore": {"take": "adopt"}},
    "net.reach._observed_address": {"AddressObserver": {"look": "observe"}},
    "net.relay": {"Reservations": {"look": "check_now"}},
    "net.relay.server": {"DailyQuota": {"take": "spend"}},
    "net.router.portmap": {"PortMapper": {"look_again": "check_now"}},
    "net.streams": {"StreamWriter": {"take": "receive"}},
    "node.node": {"Node": {"ledger": "reports"}},
    "protocol.manifest": {"Manifest": {"has_common_measure": "has_comparable_losses"}},
    "sim.collectives": {"StageHost": {"take": "on_trained"}},
    "sim.host": {"Host": {"register": "catalogue"}},
    "strategies.allreduce.coordinator": {"RingPlanner": {"take": "on_ready"}},
    "strategies.allreduce.inspection": {"Inspection": {"hear": "on_shown"}},
    "strategies.diloco._state.member": {"Member": {"register": "catalogue"}},
    "strategies.federated.client": {"FederatedClient": {"take": "start_job"}},
    "strategies.federated.participants": {"Participants": {"hear": "on_update"}},
    "strategies.federated.vertical.row_matching": {
        "Party": {"hear": "on_columns"},
        "RowMatcher": {"tell": "fields_for"},
    },
    "strategies.gossip.averaging": {"Averaging": {"shows_alike": "has_same_snapshot"}},
    "strategies.gossip.push_sum": {
        "Mass": {"take": "accept_mass"},
        "PushSum": {"take": "accept_mass", "hear": "on_give"},
    },
    "strategies.layerwise.coordinator": {"BlockCoordinator": {"hear": "on_idle", "take": "on_result"}},
    "strategies.layerwise.rounds": {
        "BlockScheduler": {"take": "on_result"},
        "BlockRounds": {"take": "on_result"},
    },
    "strategies.parameter_server.server": {"ShardServer": {"take": "on_request"}},
    "strategies.parameter_server.shard_assignment": {"ShardAssignment": {"hear": "on_servers"}},
    "strategies.pipeline.coordinator": {"PipelineCoordinator": {"hear": "on_ready"}},
    "swarm.credit.collector": {"ReceiptBook": {"take": "add_receipt"}},
    "swarm.membership": {"Membership": {"on_heard": "on_activity"}},
    "swarm.report_store": {"ReportStore": {"take_in": "learn_all", "telling": "to_send"}},
    "trainer.engine": {"Engine": {"manner": "compute_mode"}},
    "trainer.training.gradients": {"GradientSignal": {"take": "pop_share"}},
    "trainer.training.trainer": {"Trainer": {"manner": "compute_mode", "pieces": "accumulation"}},
    "trainer.weights.blobs": {"MemoryBlobs": {"take": "share_from"}},
}
"""The released and today's name of methods and attributes, by class."""

ARGUMENTS = {"coordination.contract": {"Context": {"ledger": "reports", "conduct": "reputation"}}}
"""The released and today's name of a constructor's arguments, by class."""

PROPERTIES = {
    "tasks._data.config": {
        "Config": {
            "has_third_reader": "has_third_reader",
            "has_fourth_reader": "has_fourth_reader",
            "has_quick_muon": "has_quick_muon",
            "has_third_recipe": "has_third_recipe",
            "chosen_edition": "chosen_edition",
        }
    },
    "tasks.own_files": {"OwnFilesConfig": {"has_first_reader": "has_first_reader"}},
    "tasks._table.columns": {"ParsedColumn": {"texts": "parsed_texts"}},
    "tasks._table.reading": {"RawColumn": {"texts": "raw_texts", "codes": "raw_codes"}},
}
"""The released name, and its function in `former_properties.py`, by class."""

CLASSES = {
    "coordination.contract": {"Told": "PeerMessage"},
    "protocol.effects": {"Tell": "SendReport", "StoreRegister": "StoreCatalogue"},
    "strategies.diloco._messages": {
        "Appraisal": "LossReport",
        "Appraise": "LossRequest",
        "Bid": "Candidacy",
        "Referral": "VerifyRequest",
        "Ruling": "HistoryVerdict",
    },
}

CONSTANTS: dict[str, dict[str, object]] = {
    "strategies.allreduce": {"FAILED_ROUNDS_MAX": 3},
    "strategies.allreduce.coordinator": {"CALL_EVERY_S": 5.0},
    "strategies.federated": {"POLL_FACTOR": 4},
    "strategies.layerwise": {"SLACK": 1.5, "BACKOFF_MAX": 8},
    "strategies.pipeline": {"POLL_FACTOR": 5},
    "strategies.pipeline.coordinator": {"FOUND": "lead:found"},
    "tasks.loaders.images": {"UNSUPPORTED_SUFFIXES": (".heic", ".heif", ".avif")},
}
"""Their rules are gone, so they have no effect."""
