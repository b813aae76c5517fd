"""The weights that all members hold alike: the learning rule, and the effects that use it. Needs no torch."""
