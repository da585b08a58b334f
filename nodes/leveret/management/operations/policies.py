"""Policies and operator policies: what is set for queues and exchanges by their names."""

from __future__ import annotations

from itertools import chain, islice
from typing import Annotated, Any, Final, cast, get_args

import msgspec

from leveret.broker.patterns import Pattern
from leveret.broker.policies.checks import (
    PolicyRefused,
    check_policy,
    read_definition,
    write_definition,
)
from leveret.catalog.commands import ClearPolicy, SetPolicy
from leveret.catalog.model import ApplyTo, Exchange, Model, Policy, Queue

from .changes import Outcome, change, fresh_with
from .controls import ControlError
from .operation import JsonObject, Option, VirtualHost, Where, operation
from .parts import NodeParts
from .rights import IN_VHOSTS, OnPolicies
from .rows import shaped

SUBJECT: Final = "Policies and processors"
HARD_NAMES_MAX: Final = 100
"""Names for which a new policy's pattern may be given up: all nodes try all at once, and each such
name takes milliseconds."""


PREVIEWED_MAX: Final = 20
"""Names of what a policy would match."""


class PolicySeen(msgspec.Struct, frozen=True, kw_only=True, rename={"apply_to": "apply-to"}):
    """A policy; the names of the fields are rabbitmqctl's columns."""

    vhost: str
    name: str
    pattern: str
    apply_to: str
    definition: dict[str, Any]
    priority: int


class PolicyReach(msgspec.Struct, frozen=True, kw_only=True):
    """For what a policy would be in force, and where another one would go before it.

    `names` are the first of both; queues and exchanges may be called the same.
    """

    queues: int
    exchanges: int
    others: int
    names: list[str]


def _check_effort(model: Model, vhost: str, text: str) -> None:
    """Accept or refuse a policy's pattern by the names that it will be looked for in.

    Raises:
        ControlError: the search has to be given up for too many of them.
    """
    pattern = Pattern(text)
    names = chain(
        (queue.name for queue in model.queues(vhost)),
        (exchange.name for exchange in model.exchanges(vhost)),
    )
    hard = list(islice(filter(pattern.gives_up, names), HARD_NAMES_MAX))
    if len(hard) == HARD_NAMES_MAX:
        raise ControlError(
            "refused",
            f"the pattern {text!r} takes too long to match against names such as {hard[0]!r}",
            remedy=("avoid nested repetitions such as (a+)+"),
        )


def _wanted(
    vhost: str,
    name: str,
    pattern: str,
    definition: str,
    apply_to: str,
    priority: int,
    *,
    is_operator: bool,
) -> SetPolicy:
    kind = cast("ApplyTo", apply_to)
    return SetPolicy(vhost, is_operator, name, pattern, kind, priority, definition.encode())


def _checked(parts: NodeParts, wanted: SetPolicy) -> SetPolicy:
    """Return the command that sets a policy, with its definition as it is stored.

    Raises:
        ControlError: it says something that it may not.
    """
    try:
        definition = read_definition(wanted.definition.decode())
        check_policy(
            pattern=wanted.pattern,
            apply_to=wanted.apply_to,
            definition=definition,
            is_operator=wanted.is_operator,
        )
    except PolicyRefused as error:
        raise ControlError(
            "refused", str(error).rstrip("\n"), remedy="nothing was changed"
        ) from None
    _check_effort(parts.catalog.model, wanted.vhost, wanted.pattern)
    return msgspec.structs.replace(wanted, definition=write_definition(definition))


@operation(right=OnPolicies("policymaker"), http="GET /api/policy-matches/{vhost}")
async def preview_policy(
    parts: NodeParts,
    vhost: str,
    pattern: str,
    definition: str,
    name: str = "",
    apply_to: str = "all",
    priority: int = 0,
    *,
    is_operator: bool = False,
) -> PolicyReach:
    """Preview which queues and exchanges a policy would apply to. The policy isn't set."""
    model = await fresh_with(parts, vhost=vhost)
    given = _wanted(vhost, name, pattern, definition, apply_to, priority, is_operator=is_operator)
    wanted = _checked(parts, given)
    policy = Policy(**{field: getattr(wanted, field) for field in Policy.__struct_fields__})
    in_force = parts.directory.policies.with_set(policy)

    def found(entity: Queue | Exchange) -> tuple[str, Policy | None]:
        return entity.name, in_force(entity)

    queues = await shaped(model.queues(vhost), found)
    exchanges = await shaped(model.exchanges(vhost), found)
    names = sorted({known for known, by in (*queues, *exchanges) if by == policy})
    return PolicyReach(
        queues=sum(by == policy for _, by in queues),
        exchanges=sum(by == policy for _, by in exchanges),
        others=sum(by not in (None, policy) for _, by in (*queues, *exchanges)),
        names=names[:PREVIEWED_MAX],
    )


@operation(
    right=OnPolicies("policymaker"),
    http="PUT /api/policies/{vhost}/{name}",
    said='policy "{name}" was set',
)
async def set_policy(
    parts: NodeParts,
    vhost: VirtualHost,
    name: str,
    pattern: str,
    definition: JsonObject,
    apply_to: Annotated[
        str, Option("What the policy applies to.", choices=get_args(ApplyTo))
    ] = "all",
    priority: Annotated[int, Option("If several policies match, the highest priority wins.")] = 0,
    *,
    is_operator: bool = False,
) -> Outcome:
    """Set a policy for the queues and exchanges whose names match a pattern.

    PATTERN is a regular expression. It matches anywhere in a name, unless it contains ^ and $.
    DEFINITION is a JSON object with settings such as max-length, message-ttl, dead-letter-
    exchange or alternate-exchange. If several policies match a name, only the one with the
    highest priority applies. An existing policy called NAME is replaced.

    Examples:
      leveret ctl set_policy limits '^orders' '{"max-length":100000}' --apply-to queues
      leveret ctl set_policy -p shop --priority 7 dead '.*' '{"dead-letter-exchange":"dlx"}'
    """
    wanted = _wanted(vhost, name, pattern, definition, apply_to, priority, is_operator=is_operator)
    done = await change(parts, _checked(parts, wanted))
    assert done.outcome in ("created", "exists", "changed")
    return Outcome(outcome=done.outcome)


set_policy.also(
    "set_operator_policy",
    said='operator policy "{name}" was set',
    text="""Set an operator policy, whose limits apply even if an ordinary policy allows more.

    An operator policy applies in addition to the normal one, and the smaller number wins. It
    can set delivery-limit, expires, max-length, max-length-bytes, message-ttl, overflow and
    similar limits.

    Examples:
      leveret ctl set_operator_policy cap '.*' '{"max-length":1000000}' --apply-to queues
    """,
    http="PUT /api/operator-policies/{vhost}/{name}",
    is_operator=True,
)


@operation(
    right=OnPolicies("policymaker"),
    http="DELETE /api/policies/{vhost}/{name}",
    said='policy "{name}" is deleted',
)
async def clear_policy(
    parts: NodeParts, vhost: VirtualHost, name: str, *, is_operator: bool = False
) -> Outcome:
    """Delete the policy NAME.

    The next policy that matches applies instead.

    Examples:
      leveret ctl clear_policy -p shop dead
    """
    await fresh_with(parts, vhost=vhost)
    done = await change(parts, ClearPolicy(vhost, is_operator, name))
    if done.outcome == "absent":
        kind, verb = "policy", "list_policies"
        if is_operator:
            kind, verb = "operator policy", "list_operator_policies"
        raise ControlError(
            "not_found",
            f'{kind} "{name}" does not exist in virtual host "{vhost}"',
            remedy=f"see `leveret ctl {verb} -p {vhost}`",
        )
    return Outcome(outcome="deleted")


clear_policy.also(
    "clear_operator_policy",
    said='operator policy "{name}" is deleted',
    text="""Delete the operator policy NAME.

    Examples:
      leveret ctl clear_operator_policy cap
    """,
    http="DELETE /api/operator-policies/{vhost}/{name}",
    is_operator=True,
)


@operation(
    right=IN_VHOSTS,
    http=(
        "GET /api/policies",
        "GET /api/policies/{vhost}",
        "policymaker GET /api/policies/{vhost}/{name}",
    ),
    columns=("vhost", "name", "pattern", "apply-to", "definition", "priority"),
)
async def list_policies(
    parts: NodeParts, vhost: Where = None, *, is_operator: bool = False
) -> list[PolicySeen]:
    """List policies, the highest priority first.

    Examples:
      leveret ctl list_policies
      leveret ctl list_policies -p shop --json
    """
    model = await fresh_with(parts, vhost=vhost)
    vhosts = [one.name for one in model.vhosts() if vhost in {None, one.name}]
    policies = [
        policy
        for where in vhosts
        for policy in model.policies(where)
        if policy.is_operator == is_operator
    ]
    policies.sort(key=lambda policy: (policy.vhost, -policy.priority, policy.name))
    return [_seen(policy) for policy in policies]


list_policies.also(
    "list_operator_policies",
    text="""List operator policies, the highest priority first.

    Examples:
      leveret ctl list_operator_policies
    """,
    http=(
        "GET /api/operator-policies",
        "GET /api/operator-policies/{vhost}",
        "administrator GET /api/operator-policies/{vhost}/{name}",
    ),
    is_operator=True,
)


def _seen(policy: Policy) -> PolicySeen:
    return PolicySeen(
        vhost=policy.vhost,
        name=policy.name,
        pattern=policy.pattern,
        apply_to=policy.apply_to,
        definition=msgspec.json.decode(policy.definition, type=dict[str, object]),
        priority=policy.priority,
    )
