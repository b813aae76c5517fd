"""A deterministic simulator that runs real nodes in virtual time, with faults and conformance checks."""
