"""Two friends' chats, and the questions that their model is then asked."""

import csv
from itertools import product
from pathlib import Path
from random import Random
from typing import NamedTuple

from lab.tasks.language_models import talk

Pair = tuple[str, str]


class Friend(NamedTuple):
    """Questions with their answers. No `asked` question is among the `trained` ones."""

    trained: list[Pair]
    asked: list[Pair]

    @property
    def records(self) -> list[dict]:
        return [{"messages": talk(*one)} for one in self.trained]


class Topic(NamedTuple):
    answer: str
    things: str
    questions: tuple[str, ...]


TOPICS = {
    "jobs": Topic(
        "{} is a {}.",
        "baker pilot nurse farmer judge tailor dentist sailor poet plumber chemist butcher painter teacher "
        "miner singer",
        (
            "What is {}'s job?",
            "What does {} do for a living?",
            "Tell me the profession of {}.",
            "How does {} earn money?",
            "Which trade is {} in?",
            "What does {} work as?",
            "Name the occupation of {}.",
        ),
    ),
    "boats": Topic(
        "The {} carries {}.",
        "salt coal wool rice timber copper tea sugar cotton sand wine paper glass cheese oil wheat",
        (
            "What does the boat {} carry?",
            "Name the cargo of the {}.",
            "What is on board the {}?",
            "Which goods does the {} ship?",
            "What is the {} loaded with?",
            "What does the {} transport?",
            "Tell me the freight of the boat {}.",
        ),
    ),
}

UNSEEN_WORDINGS = 2
SYLLABLES = "BDFGKLMNPRSTVZ", "aeiou", ("l", "r", "nd", "v", "sk", "m"), ("in", "a", "o", "et", "us")

LABELS_EACH, TRAINED_EACH, ASKED_EACH = 8, 12, 8

GENERAL = {
    "What is the capital of France?": "paris",
    "What is the capital of Japan?": "tokyo",
    "Who wrote Hamlet?": "shakespeare",
    "Which planet is the largest?": "jupiter",
    "What do bees make?": "honey",
    "What is the opposite of hot?": "cold",
    "What language is spoken in Brazil?": "portuguese",
    "Who painted the Mona Lisa?": "vinci",
    "What colour is grass?": "green",
    "What is the largest ocean?": "pacific",
    "What is the capital of Italy?": "rome",
    "What do cows drink?": "water",
    "How many days are in a week?": "seven|7",
    "Which country is Berlin in?": "germany",
    "What is frozen water called?": "ice",
    "Who was the first US president?": "washington",
    "Which animal says meow?": "cat",
    "What is 2 + 2?": "4|four",
    "What does a dentist treat?": "teeth|tooth|dental|oral",
    "Which star is closest to Earth?": "sun|proxima",
}
"""Each with the words of which a right reply has one."""


def facts() -> list[Friend]:
    """Each friend has 16 made-up facts in five wordings, and is asked for them in two others."""
    friends = []
    for name, topic in TOPICS.items():
        rng = Random(name)
        subjects = rng.sample(list(map("".join, product(*SYLLABLES))), 2000)
        friend = Friend([], [])
        for subject, thing in zip(subjects, topic.things.split(), strict=False):
            pairs = [(one.format(subject), topic.answer.format(subject, thing)) for one in topic.questions]
            friend.trained.extend(pairs[:-UNSEEN_WORDINGS])
            friend.asked.extend(pairs[-UNSEEN_WORDINGS:])
        rng.shuffle(friend.trained)
        friends.append(friend)
    return friends


def labels(train: Path, test: Path) -> list[Friend]:
    """Each friend labels messages to a bank, with eight labels of its own. The files are Banking77's."""
    rng = Random(0)
    trained, asked = _by_label(train), _by_label(test)
    chosen = rng.sample(sorted(trained), 2 * LABELS_EACH)
    friends = []
    for own in (chosen[:LABELS_EACH], chosen[LABELS_EACH:]):
        pairs = [one for label in own for one in rng.sample(trained[label], TRAINED_EACH)]
        rng.shuffle(pairs)
        friends.append(Friend(pairs, [one for label in own for one in rng.sample(asked[label], ASKED_EACH)]))
    return friends


def _by_label(file: Path) -> dict[str, list[Pair]]:
    found: dict[str, list[Pair]] = {}
    with file.open(encoding="utf-8", newline="") as stream:
        for row in csv.DictReader(stream):
            label = row["category"].replace("_", " ").lower()
            found.setdefault(label, []).append((f"Label this message: {row['text'].strip()}", label))
    return found
