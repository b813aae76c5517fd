"""Text that must stay text on a page, and a picture to go with it."""

from io import BytesIO

from PIL import Image

HOSTILE = (
    '"><img src=x onerror=document.title=1>',
    "</title></style><script>alert(1)</script>",
    "' autofocus onfocus='alert(1)",
    "<!-- {{ 7 * 7 }} %s &lt;",
    '\n\ndata: {"invite": "x"}\n\n\u202e\x00\x1b[2J',
    "W" * 40,
)


def jpeg(side: int = 8) -> bytes:
    Image.new("L", (side, side)).save(file := BytesIO(), "JPEG")
    return file.getvalue()
