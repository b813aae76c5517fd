"""A model's scores that people can use, for tables, pictures and chats. `control/` has their words."""

from msgspec import Struct

from p2ptrain.protocol.types import clean

TOO_GOOD = "the score may be too good"
LEARNT = f"{TOO_GOOD}: the model has trained on these chats"


class ClassScore(Struct, frozen=True):
    """One class: its `examples`, how often it was `predicted`, and how often that was `right`.

    precision: the share of its predictions that were right; null if it was never predicted.
    recall: the share of its examples that were found; null if there are none.
    """

    name: str
    examples: int
    predicted: int
    right: int
    precision: float | None
    recall: float | None


class ClassScores(Struct, frozen=True):
    """The scores of a classifier.

    guess, guess_accuracy: the commonest class of these examples, and the accuracy of always naming it.
    classes: those that occur or were predicted, the lowest recall first.
    auc: the area under the ROC curve; null unless there are two classes, and both occur.
    """

    accuracy: float
    guess: str
    guess_accuracy: float
    classes: tuple[ClassScore, ...]
    auc: float | None = None


class NumberScores(Struct, frozen=True):
    """The errors in predicting the column `name`, in its own unit, or in days for a date.

    rmse, mae: the root mean square and the mean absolute error.
    guess_rmse, guess_mae: those of always naming the mean of these examples, or for the second their median.
    rmse_error: the standard error of `rmse`; null if it is not known.
    """

    name: str
    rmse: float
    mae: float
    guess_rmse: float
    guess_mae: float
    rmse_error: float | None = None


class Losses(Struct, frozen=True):
    """The log loss of the common classifier and of one's own, and the standard error of their difference."""

    together: float
    alone: float
    error: float


class Gain(Struct, frozen=True):
    """The common model beside one from this member's files alone, on this member's test data.

    together, alone: the accuracy of each, or its RMSE.
    error: the standard error of their difference.
    losses: for classes. They decide, since with a rare class both accuracies are those of guessing.
    """

    together: float
    alone: float
    error: float
    losses: Losses | None = None


class Scorecard(Struct, frozen=True):
    """The scores of some weights, which have this `loss` on these `examples`.

    giveaways: if a table's score is too good to be true, the columns on which it rests.
    answers: for chats with short answers, the share of those that are right word for word.
    """

    loss: float
    examples: int
    of_classes: ClassScores | None = None
    of_number: NumberScores | None = None
    gain: Gain | None = None
    giveaways: tuple[str, ...] = ()
    answers: float | None = None

    @property
    def caveats(self) -> tuple[str, ...]:
        named = ", ".join(f"`{clean(one)}`" for one in self.giveaways)
        fix = "if that is not known when you predict, create a swarm with `--set ignore=COLUMN`"
        return (f"{TOO_GOOD}: the target is nearly given away by {named}; {fix}",) if named else ()
