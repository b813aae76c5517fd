"""No scored turn of a conversation is trained on, and what only looks alike stays."""

import pytest

from lab.own_files import own_cache  # noqa: F401
from lab.tasks.language_models import CHATML, configured, save_model, talk, tokenizer, write_records
from p2ptrain.data.sources.splits import SPLITS
from p2ptrain.data.tokens import turns
from p2ptrain.tasks import text
from tests.tasks.crawls import ALPHABETS, Language

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other

GREETING = "Hello, is anybody there?", "Good morning! How can I help you today?"


def chats(say, count=60, turns=2):
    return [[say.sentence(5, 8) for _ in range(2 * turns)] for _ in range(count)]


def prefixes(say):
    return [talk(*one[:end]) for one in chats(say, 50, 3) for end in (2, 4, 6)]


def endings(say):
    return [talk(*one[start:]) for one in chats(say) for start in (0, 2)]


def other_systems_and_cases(say):
    return [
        [{"role": "system", "content": system}, *talk(*map(case, one))]
        for one in chats(say)
        for system, case in (("Be brief.", str), ("Be kind.", str.upper))
    ]


def divided(folder, model, conversations, **settings):
    """Return the examples of each split, as their messages."""
    file = write_records(folder / "a.jsonl", [{"messages": one} for one in conversations])
    cfg = configured(file, model=model, context=1024, memorise=False, **settings)
    decode = tokenizer("gpt2").decode
    texts = ([decode(one["input_ids"].tolist()) for one in text.data(cfg, split)] for split in SPLITS)
    return [[tuple(one.lower().split("\n")[1::2]) for one in some] for some in texts]


def leaked(trained, *held):
    answers = {one[-1] for some in held for one in some}
    return len(answers & {said for one in trained for said in one}) / len(answers)


@pytest.fixture
def model(tmp_path):
    return save_model(tmp_path / "m", template=CHATML)


@pytest.mark.parametrize("kind", [prefixes, endings, other_systems_and_cases])
def test_no_held_out_answer_is_trained_on(tmp_path, model, kind):
    for seed in range(3):
        conversations = kind(Language(seed, ALPHABETS[seed]))
        trained, *held = divided(tmp_path / str(seed), model, conversations)
        assert leaked(trained, *held) == 0, seed
        assert len(trained) > 0.7 * len(conversations), seed


def test_without_their_turns_those_conversations_leak(tmp_path, model, monkeypatch):
    monkeypatch.setattr(turns, "keys_of", lambda _: [])
    for kind in (prefixes, endings, other_systems_and_cases):
        assert leaked(*divided(tmp_path / kind.__name__, model, kind(Language(0)))) > 0.3


def test_greetings_templates_and_answers_to_other_questions_stay(tmp_path, model):
    say = Language(0)
    answers = [say.sentence() for _ in range(20)]
    conversations = [talk(*GREETING, say.sentence(), answers[at % 20]) for at in range(100)]
    conversations += [
        talk(f"Please write {at} backwards for me.", f"It is {str(at)[::-1]}.") for at in range(100)
    ]
    trained, *held = divided(tmp_path, model, conversations)
    assert len(trained) + sum(map(len, held)) == 200
    assert 8 <= sum(map(len, held)) <= 35


def test_friends_hold_out_alike_the_conversations_that_they_share(tmp_path, model):
    say = Language(0)
    shared = [talk(*one) for one in chats(say, 100)]
    parts = []
    for count in (10, 100):
        own = shared + [talk(*one) for one in chats(say, count)]
        say.rng.shuffle(own)
        parts.append(divided(tmp_path / str(count), model, own))
    assert leaked(parts[0][0], *parts[1][1:]) == leaked(parts[1][0], *parts[0][1:]) == 0


def test_a_stored_swarm_keeps_its_draw_by_position(tmp_path, model):
    conversations = prefixes(Language(0))
    _, validation, test = divided(tmp_path, model, conversations, reader=4)
    assert [validation[0], test[0]] == [
        tuple(one["content"].lower() for one in conversations[at]) for at in (1, 2)
    ]
