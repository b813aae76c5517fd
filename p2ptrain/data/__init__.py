"""The way from a file or the hub to a batch. Each folder imports only those above it.

    storage/    bytes on the hub and on disk, and the index of a swarm's shards
    sources/    text from bytes: compression, encodings, rows, and which files of a repository
    personal/   the details that are kept out of a model
    records/    documents and conversations, cached with an account of what was left out
    tokens/     the tokeniser, held-out text, and examples
    shards/     the same for data that the swarm shares, cut into shards
    batches/    which examples of the shards a member takes, and what it does when one is missing
    reader.py   puts them together for the task `text`, by the settings in `config.py`
    shared.py   the same on a member whose swarm shares its text

Several sources are cut each by itself. `shards/mixture.py` and `batches/mixture.py` join them.
Text that is not shared leaves `tokens/` as a plain torch `Dataset`, which the trainer batches like any other.
Tables and pictures use all folders but `records/` and `tokens/`.

A new corpus format goes into one of four places:

    another compression or archive     sources/packed.py
    another kind of file               records/record_files.py
    text in a wrapping                 records/wrappings.py
    other fields in a record           records/formats.py
"""
