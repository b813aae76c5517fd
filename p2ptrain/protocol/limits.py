"""Limits on everything that an outsider, a peer or a long run could make grow, each with its reason."""

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

FRAME_BYTES_MAX = 128 * KIB
"""One WebSocket frame. Weights never travel in messages."""

ADDRESSES_MAX = 8
"""Addresses in one contact."""

ADDRESS_CHARS_MAX = 64
"""Ample for `[ipv6]:port` with a scope."""

CERTIFICATE_BYTES_MAX = 4 * KIB
"""A member's chain is about 1 KiB."""

PEERS_MAX = 10_000
"""Members of one swarm that a node remembers."""

CONTACTS_PER_MESSAGE_MAX = 24
"""A quarter of a frame: a contact with its certificate is about 1.3 KiB."""

MESH_PEERS_MAX = 9
"""Swarms up to this size are fully connected (measured)."""

TAGS_MAX = 3 * KIB
"""Tags in one message: 24 KiB, more than a fifth of the largest directory."""

WANTED_MAX = 480
"""Records requested at once: twenty messages, about half a MiB."""

IDS_PER_MESSAGE_MAX = 512
"""Contact ids in one message: as many as the largest swarm renews in 15 s."""

IDS_MAX = 32_768
"""Contact ids seen in the last 10 min. The largest swarm produces 20,000 (measured)."""

MISSING_MAX = 4096
"""Contacts that were announced but have not arrived yet."""

REPORTS_MAX = 128
"""Reports that a node stores. It keeps the best and the most recent."""

REPORTS_PER_NEWS_MAX = 16
"""Signed reports in one message: enough for all of a small swarm."""

COUNTED_MAX = 2048
"""Members whose steps count towards a goal in tokens: their table fills up to 41 KB of a frame. Those with
the fewest steps are left out."""

ABSOLUTE_NUMBER_MAX = 1e30
"""Losses, coefficients and rates of a greater magnitude are rejected."""

BLOB_CHUNK_BYTES = MIB
"""Weights are hashed in chunks of this size, so that corruption is detected early."""

BLOB_BYTES_MAX = 16 * GIB
"""Four billion f32 parameters."""

BLOB_HEADER_BYTES_MAX = MIB
"""The names and shapes of the largest models take about 100 KiB."""

HELD_BLOBS_MAX = 12
"""Blobs kept for peers to fetch, in addition to the one that this node's report offers."""

LENT_BLOBS_MAX = HELD_BLOBS_MAX // 2
"""Of those, the snapshots that stay until a partner has downloaded them. The rest are needed for new ones."""

CROWDED_BLOBS_MAX = 4
"""`HELD_BLOBS_MAX` when the disk quota is used up. It is enough for every strategy (measured)."""

FETCHES_MAX = 2
"""Concurrent downloads. More would only compete for bandwidth."""

UPLOAD_MIN = 50_000
"""The slowest upload that transfer deadlines allow for, in bytes per second."""

SLOTS_MAX = 14
"""Named sets of weights that a strategy may keep in the trainer."""

TERMS_MAX = 64
"""Terms of one combination."""

RANGES_MAX = 1024
"""Ranges in one selection of weights: several for each layer of a deep model (guess)."""

REPLAY_WINDOW = 1024
"""Sequence numbers that may arrive late, per peer."""

SENDERS_MAX = 16_384
"""Peers with a replay window: more than a swarm has. The oldest is evicted first."""

OPENED_MAX = 16_384
"""Verified statements that are cached to avoid checking their signatures again."""

SUMMARY_CHARS_MAX = 96
"""A member's description of its data."""

NAME_CHARS_MAX = 40
"""Names that people give to peers and swarms."""

MEMORY_BYTES_MAX = 256 * KIB
"""State that a strategy may keep across a restart."""

OUTBOX_FRAMES_MAX = 256
"""Frames waiting for one slow peer; older ones are dropped first."""

SIGNATURES_PER_S = 600
"""Signatures verified per neighbour: enough to synchronise the largest directory. This costs 8 % of a
core, whereas 200 full messages per second would cost 50 % (measured)."""

SIGNATURES_BURST = OUTBOX_FRAMES_MAX * (1 + CONTACTS_PER_MESSAGE_MAX)
"""A peer that was cut off may send its whole outbox at once."""

JOURNAL_BYTES_MAX = 64 * MIB
"""The journal stops at this size, so that a bug report fits in an email."""
