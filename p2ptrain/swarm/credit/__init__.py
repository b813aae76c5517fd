"""Credit for members' work, counted and signed by other members. CREDIT.md explains the rules."""
