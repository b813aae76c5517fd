"""Write the text on which the scale model is measured: the entries of a dictionary, shuffled.

apt-get install dict-gcide      # 32 MB of English, under the GPL
python benchmarks/scale_text.py scale.txt

Nothing may be tuned on the second text, the paragraphs of Linux's manual:

apt-get install linux-doc-6.1
python benchmarks/scale_text.py linux.txt --manual /usr/share/doc/linux-doc-6.1
"""

import argparse
import gzip
import random
import re
from pathlib import Path

DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
SOURCE_TAG = r"\[(1913 Webster|PJC|WordNet 1.5|Webster 1913 Suppl\.)[^\]]*\]"
ENTRY_CHARS_MIN = 41


def read(file: Path) -> str:
    return gzip.decompress(file.read_bytes()).decode("utf8", "ignore")


def paragraphs(text: str) -> list[str]:
    text = re.sub(" +", " ", re.sub(r"[ \t]*\n[ \t]+", " ", text))
    return [one for one in text.split("\n\n") if len(one) >= ENTRY_CHARS_MIN]


def entries(dictionary: Path) -> list[str]:
    """Return the entries without their source tags, which repeat too often to be worth learning."""
    return paragraphs(re.sub(SOURCE_TAG, "", read(dictionary)))


def manual_paragraphs(folder: Path) -> list[str]:
    """Return each English paragraph once, so that none is both trained and tested on."""
    pages = sorted(page for page in folder.rglob("*.rst.gz") if "translations" not in page.parts)
    if not pages:
        raise SystemExit(f"{folder} has no .rst.gz files")
    return list(dict.fromkeys(paragraphs("\n\n".join(map(read, pages)))))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("out", type=Path, help="the text file to write")
    parser.add_argument("--dictionary", type=Path, default=DICTIONARY, help="default: %(default)s")
    parser.add_argument("--manual", type=Path, help="take the .rst.gz files in this folder instead")
    arguments = parser.parse_args()
    found = manual_paragraphs(arguments.manual) if arguments.manual else entries(arguments.dictionary)
    random.Random(0).shuffle(found)
    arguments.out.write_bytes(("\n\n".join(found) + "\n").encode())
