"""What is special about tuning a pretrained model on chats.

    rehearsal.py   the base's own chats, which are mixed in so that it keeps what it knew
    adapters.py    a member's summary of its adapter, and how the members' summaries are combined
    replies.py     the likeliest replies to some prompts
    comparing.py   a few answers beside the base's, and how far general ones have drifted

Which files are small enough to be learnt whole is in `data/tokens/examples.py`, and for how long a
member trains in `coordination/chat_steps.py`.
"""
