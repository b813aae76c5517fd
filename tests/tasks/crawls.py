"""Generates corpora in a language of random words, and reads them as a swarm would."""

import re
import textwrap
from random import Random

from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.data.tokens import documents

ALPHABETS = "abcdefghijklmnopqrstuvwxyz", "абвгдежзиклмнопрстуфхцчшэюя", "aeiouäéöbdfgklmnprst"


class Language:
    """Its words follow Zipf's law, and the frequent ones are short."""

    def __init__(self, seed, alphabet=ALPHABETS[0]):
        self.rng = rng = Random(seed)
        self._words = [
            "".join(rng.choices(alphabet, k=rng.randint(2, 4 if at < 40 else 9))) for at in range(3000)
        ]
        total = 0
        self._weights = [total := total + 1 / (at + 3) for at in range(3000)]

    def words(self, count):
        return self.rng.choices(self._words, cum_weights=self._weights, k=count)

    def sentence(self, least=8, most=20):
        return " ".join(self.words(self.rng.randint(least, most))).capitalize() + "."

    def paragraph(self):
        return " ".join(self.sentence() for _ in range(self.rng.randint(2, 6)))

    def document(self, paragraphs=3):
        return "\n\n".join(self.paragraph() for _ in range(paragraphs))

    def edition(self, text):
        """Return a text with other wrapping, case and punctuation, and some other words."""
        share = self.rng.choice([0, 0.02, 0.1])
        text = re.sub(r"\w+", lambda one: self.words(1)[0] if self.rng.random() < share else one[0], text)
        text = self.rng.choice([str, str.upper, str.lower])(text)
        text = text.replace(". ", self.rng.choice([". ", ".” “", " — ", ".\xa0» "]))
        return "\n\n".join(textwrap.fill(one, self.rng.randint(50, 90)) for one in text.split("\n\n"))


def folder_of(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder


def read(source, **how):
    """Return the documents, and the lines of the account."""
    found = collect(source, Reader(**how))
    return found.file.read_text("utf-8").split("\0")[:-1], "\n".join(found.contents.account.lines())


def divided(source, **how):
    """Return the training, validation and test text."""
    texts = documents.divide(collect(source, Reader(drops_duplicates=True, **how))).texts
    return [one.file.read_bytes().decode() for one in texts.values()]


def runs(text, length=8):
    parts = (re.findall(r"\w+", one.lower()) for one in text.split("\0"))
    return [tuple(words[at : at + length]) for words in parts for at in range(len(words) - length + 1)]


def leaked(trained, *held, length=8):
    """Return the share of the held-out runs of words that are trained on."""
    known, asked = set(runs(trained, length)), runs("\0".join(held), length)
    return sum(one in known for one in asked) / len(asked)
