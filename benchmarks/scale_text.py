"""Write the text on which the scale model is measured: the entries of a dictionary, shuffled.

apt-get install dict-gcide      # 32 MB of English, under the GPL
python benchmarks/scale_text.py scale.txt
"""

import argparse
import gzip
import random
import re
from pathlib import Path

DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
SOURCE_TAG = r"\[(1913 Webster|PJC|WordNet 1.5|Webster 1913 Suppl\.)[^\]]*\]"
ENTRY_CHARS_MIN = 41


def entries(dictionary: Path) -> list[str]:
    """Return the entries without their source tags, which repeat too often to be worth learning."""
    text = re.sub(SOURCE_TAG, "", gzip.decompress(dictionary.read_bytes()).decode("utf8", "ignore"))
    text = re.sub(" +", " ", re.sub(r"[ \t]*\n[ \t]+", " ", text))
    found = [entry for entry in text.split("\n\n") if len(entry) >= ENTRY_CHARS_MIN]
    random.Random(0).shuffle(found)
    return found


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("out", type=Path, help="the text file to write")
    parser.add_argument("--dictionary", type=Path, default=DICTIONARY, help="default: %(default)s")
    arguments = parser.parse_args()
    arguments.out.write_bytes(("\n\n".join(entries(arguments.dictionary)) + "\n").encode())
