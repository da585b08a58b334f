"""Makes each broker in memory write its problems to `problems.jsonl` before it stops.

Import this only in a process that runs the manual's examples.
"""

import json
from pathlib import Path

from leveret.management.operations.problems.listing import local_problems
from leveret.testing.node_set import NodeSet

make_nodes = NodeSet._make_nodes
shut_down = NodeSet._shut_down


def make_managed_nodes(nodes, nursery):
    async def keep_context(context, _, *, task_status):
        nodes.contexts[context.identity.node] = context
        task_status.started(())

    nodes.contexts = {}
    nodes._management = keep_context
    make_nodes(nodes, nursery)


def write_down(problems):
    with Path("problems.jsonl").open("a", encoding="utf-8") as file:
        print(json.dumps([(one.kind, one.subject) for one in problems if one.vhost]), file=file)


async def list_and_shut_down(nodes, error):
    for number, context in nodes.contexts.items():
        if error is None and nodes._nodes[number].is_running:
            write_down(await local_problems(context))
    return await shut_down(nodes, error)


NodeSet._make_nodes = make_managed_nodes
NodeSet._shut_down = list_and_shut_down
