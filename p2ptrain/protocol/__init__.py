"""The shared vocabulary: wire messages, signatures, the manifest, limits, effects and inputs."""
