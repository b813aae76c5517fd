"""`top` takes its keys in any keyboard layout, and survives any bytes from the terminal."""

import ctypes
import sys
from random import Random

import pytest
from textual import events

from lab.tui.made import frames
from p2ptrain.tui import layouts
from p2ptrain.tui.terminal_input import TerminalInput
from tests.systems import only_linux_has
from tests.terminal import Terminal
from tests.tui.showing import opened, press, shows

XKB = {"ru": "ru", "uk": "ua", "be": "by", "kk": "kz", "sr": "rs", "mk": "mk", "bg": "bg", "mn": "mn"}
XKB |= {"el": "gr", "he": "il", "ar": "ara", "fa": "ir", "hy": "am", "ka": "ge", "th": "th", "tr": "tr"}
KEY_CODES = [*range(24, 34), *range(38, 47), *range(52, 59)]


def typed_in(layout):
    """Return what the keys Q to M type, according to xkeyboard-config."""
    try:
        xkb = ctypes.CDLL("libxkbcommon.so.0")
    except OSError:
        pytest.skip("needs libxkbcommon")
    xkb.xkb_context_new.restype = xkb.xkb_keymap_new_from_names.restype = ctypes.c_void_p
    xkb.xkb_state_new.restype = pointer = ctypes.c_void_p
    names = (ctypes.c_char_p * 5)(None, None, layout.encode(), b"", b"")
    context = xkb.xkb_context_new(0)
    if not (keymap := context and xkb.xkb_keymap_new_from_names(pointer(context), names, 0)):
        pytest.skip("needs xkeyboard-config")
    state = pointer(xkb.xkb_state_new(pointer(keymap)))
    return [chr(xkb.xkb_state_key_get_utf32(state, code)) for code in KEY_CODES]


@pytest.mark.parametrize("language", XKB)
def test_letters_are_mapped_to_their_keys(monkeypatch, language):
    monkeypatch.setenv("LC_ALL", f"{language}_XX.UTF-8")
    for letter, key in zip(typed_in(XKB[language]), layouts.KEYS, strict=True):
        assert layouts.key_of(letter) == key or letter in "/'"


def test_the_commonest_layouts_need_no_locale(monkeypatch):
    monkeypatch.setenv("LC_ALL", "en_GB.UTF-8")
    assert "".join(map(layouts.key_of, "йЫІљπפضㅂｑ۳")) == "qSSqppqqq3"
    assert "".join(map(layouts.key_of, "q;,/éS")) == "q;,/éS"


async def test_letters_are_keys_except_in_a_text_field(monkeypatch):
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    async with opened(frames(peers=3, seconds=2)) as pilot:
        assert "by peer ▼" in await press(pilot, "2", "ы", "к")
        assert "йцук" in await press(pilot, "slash", *"йцук")
        await press(pilot, "escape", "क")
        await shows(pilot, "layout")
        await pilot.press("й")
        assert pilot.app.return_code == 0


def read(data, random):
    """Feed the bytes in pieces of any size."""
    reader, found = TerminalInput(), []
    while data:
        size = random.randint(1, 8)
        found += reader.feed(data[:size])
        data = data[size:]
    return found


def test_old_reports_of_the_mouse_are_understood_and_swallow_no_key():
    """Source: "Normal tracking mode" in xterm's ctlseqs."""
    random = Random(0)
    kinds = {0: events.MouseDown, 3: events.MouseUp, 35: events.MouseMove, 65: events.MouseScrollDown}
    for column in range(223):
        button, line = random.choice(list(kinds)), random.randrange(223)
        mouse, key = read(b"\x1b[M" + bytes([32 + button, 33 + column, 33 + line]) + "й".encode(), random)
        assert (type(mouse), mouse.x, mouse.y, key.key) == (kinds[button], column, line, "й")


def test_keys_work_after_any_bytes():
    random = Random(0)
    pieces = [b"\x1b[", b"\x1b[M", b"\x1b[<", b"\x1b[48;", b";", b":", b"0", b"99999999999", b"u", b"M", b"t"]
    for _ in range(2000):
        noise = [random.choice([*pieces, random.randbytes(2)]) for _ in range(random.randrange(12))]
        assert read(b"".join(noise) + b" " * 40 + b"q", random)[-1].key == "q"


@only_linux_has("a pseudo-terminal")
def test_a_real_terminal_may_send_anything(tmp_path):
    terminal = Terminal([sys.executable, "-m", "p2ptrain", "--home", tmp_path, "top"], columns=120)
    try:
        terminal.expect("Quit")
        terminal.type(b"\x1b[MC\x900\xff\xd0\x1b[1:2u" + "й".encode())
        assert terminal.process.wait(120) == 0
    finally:
        terminal.close()
    assert "Error" not in terminal.text
