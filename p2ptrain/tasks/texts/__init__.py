"""The way from the user's files to a language model's examples.

`record_files` and `formats` give records, which `collection` caches. `documents` makes windows of tokens from
them. For fine-tuning on conversations, `template` and `examples` make one example of each.
"""
