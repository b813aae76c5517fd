"""What a member knows, and its ways to the trainer and to the network. `member.py` holds it all."""
