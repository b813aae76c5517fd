"""The gates before a model goes to the public: one for several people's files, and one for its base."""

from p2ptrain.daemon.peers.contacts import saved_contacts
from p2ptrain.home import consent, result
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean, peer_from_text, short
from p2ptrain.system import hub_client

NAMES_SHOWN = 8


def check_all_allow_public(folder: SwarmFolder) -> None:
    """Raise ConfigError unless every other member whose files may be in the model has agreed.

    One that has left or was revoked counts too, since the model does not forget.
    """
    if not (folder.manifest().has_own_data or consent.was_private(folder, folder.swarm_state())):
        return
    contacts, stored = saved_contacts(folder, expired=True), result.read(folder)
    scorers = stored.result.best.estimates if stored and stored.result.best else {}
    admitted = (peer_from_text(name) for name, one in folder.admitted().members.items() if not one.public)
    lacking = [
        clean(contact.name) if contact and contact.name else short(peer)
        for peer in dict.fromkeys([*contacts, *admitted, *scorers])
        if peer != folder.membership().member.peer
        and ((contact := contacts.get(peer)) is None or (contact.trains and not contact.allows_public))
    ]
    if lacking:
        more = f" and {len(lacking) - NAMES_SHOWN:,} more" if lacking[NAMES_SHOWN:] else ""
        raise ConfigError(
            "the model can reveal the files of members who have not agreed to make it public: "
            + ", ".join(lacking[:NAMES_SHOWN])
            + more,
            "each agrees with `p2ptrain privacy --allow-public` and comes online; or create a new swarm",
        )


def check_base_is_public(folder: SwarmFolder) -> None:
    """Raise ConfigError unless anyone can get the base model from the hub, since members pass it on.

    The hub is asked now, as a model can become gated at any time. A user who has ruled that out is trusted,
    like one who gives a folder.
    """
    settings = folder.manifest().task_config
    if not (settings.get("base") and settings.get("revision")) or hub_client.offline_by():
        return
    name = clean(str(settings.get("model")), 200)
    try:
        is_open = hub_client.is_open_to_all(name)
    except Exception as error:  # see `hub_client.api`
        why, hint = hub_client.explain(error, name)
        raise ConfigError(f"it is not known whether {name} is gated: {why}", hint) from error
    if not is_open:
        raise ConfigError(
            f"the model {name} is gated or private, and an open swarm would pass it on to anyone",
            "use `invite` or `publish --invite-only`; or create a swarm on an open model, or, if the "
            "terms allow passing it on, with `--set model=FOLDER`",
        )
