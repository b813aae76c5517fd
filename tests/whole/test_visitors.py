"""Members learn from each other's certificates who has come by a personal invite."""

import asyncio

from lab.whole.public_swarm import PublicSwarm, check


def test_only_those_who_came_by_the_public_invite_are_visitors_also_after_a_renewal():
    async def story(swarm: PublicSwarm) -> None:
        public = await swarm.found(None)
        friend = await swarm.enter(await swarm.invite(swarm.founder, uses=1))
        visitor = await swarm.enter(public)
        first = friend.folder.membership().leaf
        for seconds in (0, 22 * 86_400):
            await swarm.skip(seconds, then_s=120)
            await asyncio.sleep(5)
            brief = swarm.founder.node.context.shared_state.brief
            assert [brief.is_visitor(one.peer) for one in (swarm.founder, friend, visitor)] == [0, 0, 1]
        assert friend.folder.membership().leaf != first

    check(story)
