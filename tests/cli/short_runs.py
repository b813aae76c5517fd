"""A language model that trains in seconds, and a wait for the end of its run."""

TINY = "--set=size=140k", "--set=context=32", "--set=batch_size=4"


def finishes(home, stage=1):
    def has_result(status):
        return status.progress.stage == stage and status.node.test_loss is not None

    return home.until(has_result, f"stage {stage} does not end", 240)
