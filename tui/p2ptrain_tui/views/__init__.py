"""What screens say, worked out from a story: pure functions, which know nothing of Textual.

A function that draws takes the story and the room, in characters, and returns a text of that size.
"""
