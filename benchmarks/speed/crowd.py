"""Fills a swarm's folder with made-up members."""

import os

from lab.page.hostile import HOSTILE, jpeg
from p2ptrain.daemon.page.showcase import WITNESSES_MAX, PublicSample, Showcase, ShowcaseStore, sign_showcase
from p2ptrain.home.credit_files import CreditFiles
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.membership.credit.records import (
    BOOTSTRAP_BYTES_MAX,
    TOTAL,
    CreditRecord,
    CreditStore,
    ProvenRecord,
    Tally,
)
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec, Sealer
from p2ptrain.trainer.process.messages import LabelledImage


def populate(folder: SwarmFolder, members: int) -> None:
    """Save a contact and credit for every member, and full showcases. The receipts are filler."""
    issuer, now, codec = folder.admission().issuer, int(wall_clock().timestamp()), MessageCodec()
    contacts, credit = {}, CreditStore(BOOTSTRAP_BYTES_MAX)
    showcases = ShowcaseStore(folder.path / "summaries", folder.membership(), lambda _: False)
    images = tuple(LabelledImage(jpeg(96) + os.urandom(3000), HOSTILE[0], 0.5, "x") for _ in range(8))
    for slot in range(1, members):
        identity, name = Identity.create(), HOSTILE[slot % len(HOSTILE)][:40]
        peer, tally = identity.peer, Tally(*[1000 * slot] * 4)
        chain = issuer.certify(peer, Role.MEMBER, slot, wall_clock()).chain
        contacts[peer] = Sealer(identity, folder.swarm, codec, 1).seal(Contact(chain, name=name)).raw
        record = CreditRecord(peer, chain, now, 1, name=name, card="gpu", trained={TOTAL: 1000 * slot})
        credit.learn(ProvenRecord(bytes(6000), record, peer, {bytes([n]): {TOTAL: tally} for n in range(3)}))
        if slot <= WITNESSES_MAX:
            showcase = Showcase(chain, now, sample=PublicSample(now, images=images))
            showcases.merge([sign_showcase(identity, folder.swarm, showcase)], now)
    folder.save_contacts(contacts)
    CreditFiles(folder, identity, print).save_records(credit.records.values())
    showcases.save()
