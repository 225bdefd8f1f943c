"""Reports the results of a comparison to the cluster, which acts on them.

A `Difference` groups the nodes by the data that they have. Differences that divide the nodes in the
same way share one verdict.

A node that is found wrong is *marked* in the store as a suspect, and the planner then replaces its
data. `Progress` is the comparison's saved state.
"""

from msgspec.structs import replace

from primacy.cluster.suspects import mark_suspect, read_suspects, record_agreement, record_mismatch
from primacy.config import Config
from primacy.coordination.api import Store
from primacy.model import Member, NodeId
from primacy.operations.verify.roster import compared_nodes
from primacy.verification.differences import Difference
from primacy.verification.progress import Progress, equal_groups, sides
from primacy.verification.records import NodeResult


async def judge_differences(
    config: Config, store: Store, progress: Progress, wall_s: float
) -> None:
    """Mark the nodes that are wrong, and note them in each difference that had no verdict."""
    judged: list[Difference] = []
    # A damaged node has no vote, so damage comes first.
    for difference in sorted(progress.differences, key=lambda each: not each.damaged):
        wrong = difference.wrong
        if wrong is None:
            wrong = next((each.wrong for each in judged if sides(each) == sides(difference)), None)
        if wrong is None:
            wrong = await _judge(config, store, progress, difference, wall_s)
        judged.append(replace(difference, wrong=wrong))
    progress.differences = judged


async def _judge(
    config: Config, store: Store, progress: Progress, difference: Difference, wall_s: float
) -> tuple[NodeId, ...]:
    """Record one difference, and return the nodes that are wrong.

    - If some nodes could not read the range, those are wrong.
    - If no vote can decide, none is, and the dispute is left to the operator.
    - Otherwise, every group without a node that is taken to be intact is wrong.
    """

    def member(node: NodeId) -> Member:
        return Member(node, progress.incarnations[node])

    for node, error in difference.damaged.items():
        detail = f"{difference.table} cannot be read: {error}"
        await mark_suspect(store, member(node), "damaged", detail, wall_s=wall_s)
    if difference.damaged:
        return tuple(difference.damaged)
    # The range is left out, because keys are the users' data and `status` shows this to everyone.
    detail = f"`primacy verify` found a difference in {difference.table}"
    groups = [[member(node) for node in group] for group in difference.groups]
    # If an engine's replicas can all make the same mistake, they may not outvote the node that
    # wrote the data.
    judgement = await record_mismatch(
        store,
        groups,
        detail,
        data_node_count=len(compared_nodes(config)),
        wall_s=wall_s,
        protects_authors=config.engine.capabilities.replicas_share_mistakes,
    )
    if judgement.disputed:
        return ()
    if judgement.outvoted:
        intact_nodes = {each.node for each in judgement.majority}
    else:  # All but one side were known to be wrong, and may have been replaced since.
        wrong_nodes = {node for node, each in (await read_suspects(store)).items() if each.is_wrong}
        wrong_nodes.update(node for each in progress.differences for node in each.wrong or ())
        intact_nodes = {node for group in difference.groups for node in group} - wrong_nodes
    losing_groups = [group for group in difference.groups if intact_nodes.isdisjoint(group)]
    return tuple(node for group in losing_groups for node in group)


async def record_equal(store: Store, progress: Progress, results: dict[NodeId, NodeResult]) -> None:
    """Give clones their vote, and end the disputes that the comparison has settled."""
    for group in equal_groups(progress, results):
        equal = [Member(node, progress.incarnations[node]) for node in group]
        await record_agreement(store, equal, started_at_s=progress.started_at_s)
