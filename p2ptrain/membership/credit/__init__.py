"""Credit for members' work, timed and signed by other members. CREDIT.md describes it for users."""
