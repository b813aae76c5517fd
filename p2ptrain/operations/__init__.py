"""What the commands do, without their options and their output. `cli/` and `top` both build on it.

Nothing here imports click or prints. An operation returns its result, raises a `P2PTrainError`, and speaks
to the user through `frontend.py`.

    home.py       a home's swarms, its settings and its daemon
    stopping.py   ending that daemon
    updating.py   how p2ptrain was installed
    tasks/        finding, describing and trying out tasks and strategies
    data/         the user's files
    plans/        planning a run, and whether this computer can and may take part
    swarms/       creating, joining, publishing and changing a swarm
    outputs/      which of the user's files a command may replace
    results/      loading, measuring and exporting its model
"""
