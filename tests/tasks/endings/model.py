"""A small model of calls: which may start, and which final states each may have.

It knows nothing of queues, nodes or messages. `world.py` tells it what has happened.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from .jobs import FAILURE, NO_END, REVOKED, SUCCESS

UNKNOWN = "unknown"


class Task(NamedTuple):
    """A leaf of a canvas. The other parts are tuples of a kind and a list of parts."""

    queue: str = "celery"
    work_s: int = 0
    fails: bool = False
    """Whether it raises until an operator runs it again."""
    countdown_s: int | None = None
    expires_s: int | None = None
    is_unique: bool = False
    is_workflow: bool = False
    """Whether it is a run of two steps, which are tasks in `queue`."""

    def __repr__(self) -> str:
        given = [
            item for item in self._asdict().items() if item[1] != self._field_defaults[item[0]]
        ]
        return f"Task({', '.join(f'{name}={value!r}' for name, value in given)})"


@dataclass(eq=False)
class Call:
    number: int
    job: int
    """The number of the first call that was sent with it."""
    task: Task
    predecessors: list[Call]
    id: str = ""
    sent_s: float = field(default_factory=trio.current_time)

    is_accepted: bool = False
    """Whether sending has returned. After an error, a call may run, but needs no final state."""
    is_untouched: bool = False
    """Whether its message is surely in its queue, which has had no worker since it was sent."""
    may_be_stopped: bool = False
    """Whether a revoke or a removal may have reached it."""
    forbidden_by: str = ""
    """The reason why it must not start any more."""
    may_repeat: bool = False
    """Whether a worker that may have held it was lost."""
    has_lost_queue: bool = False
    """Whether a worker may have held it when its queue was deleted."""
    may_be_lost: bool = False
    """Whether that worker was dead or cut off at the time, or was killed later."""
    is_revoked: bool = False
    is_rerun: bool = False

    starts: Counter[int] = field(default_factory=Counter)
    """By step, since the last rerun."""
    outcomes: set[str] = field(default_factory=set)
    """SUCCESS if its function has returned, and FAILURE if it has raised."""
    answers: dict[str, str] = field(default_factory=dict)
    """By reader."""
    waiting_readers: set[str] = field(default_factory=set)
    ended_s: float | None = None
    """When a reader has first named a final state, since the last rerun."""

    @property
    def ancestors(self) -> set[Call]:
        return {call for one in self.predecessors for call in (one, *one.ancestors)}

    @property
    def may_be_replaced(self) -> bool:
        """Whether a rerun may have replaced its first final state."""
        return any(call.is_rerun for call in (self, *self.ancestors))

    @property
    def may_be_revoked_again(self) -> bool:
        """Whether it may become REVOKED once its result has expired.

        A revoke does that to any unknown ID. And a chord's body, which one part has failed, still
        follows the other parts, so it ends again with one that is removed later.
        """
        chords = [one.ancestors for one in (self, *self.ancestors) if len(one.predecessors) > 1]
        has_lost_part = any(one.may_be_stopped for parts in chords for one in parts)
        return self.is_revoked or (has_lost_part and not self.starts)

    @property
    def possible_states(self) -> set[str]:
        """The final states that it may have when everything has come to rest."""
        before = [call.possible_states for call in self.predecessors]
        states = {REVOKED} if self.may_be_stopped else set()
        if self.may_be_stopped and (self.task.is_workflow or self.may_be_replaced):
            states.add(FAILURE)  # If a rerun is stopped, the first state may stay.
        if any(one - {SUCCESS} for one in before):
            states.add(FAILURE)
        if any(REVOKED in one for one in before):
            states.add(REVOKED)
        if all(SUCCESS in one for one in before):
            outcome = FAILURE if self.task.fails and not self.is_rerun else SUCCESS
            states |= {outcome} & self.outcomes
        return states


class Model:
    def __init__(self, result_expires_s: float) -> None:
        self.result_expires_s = result_expires_s
        self.calls: list[Call] = []
        self.log: list[tuple[int | None, str]] = []
        """Each event with its job, if it has one."""
        self.problems: dict[str, Call] = {}
        """For each rule that was broken, the first example."""

    def add(self, job: int, task: Task, predecessors: list[Call]) -> Call:
        call = Call(len(self.calls), job, task, predecessors, may_be_stopped=bool(task.expires_s))
        self.calls.append(call)
        return call

    def note(self, text: str, call: Call | None = None) -> None:
        subject = f"call {call.number} " if call else ""
        self.log.append((call and call.job, f"{trio.current_time():8.3f} {subject}{text}"))

    def describe_problems(self) -> str:
        return "\n\n".join(map(self.describe, self.problems))

    def describe(self, rule: str) -> str:
        call = self.problems[rule]
        story = [text for job, text in self.log if job in {None, call.job}]
        return "\n".join([f"call {call.number} breaks the rule that {rule}", *story])

    def require(self, condition: object, rule: str, call: Call) -> None:
        if not condition:
            self.note(f"breaks the rule that {rule}", call)
            self.problems.setdefault(rule, call)

    def start(self, call: Call, step: int) -> None:
        self.note(f"starts step {step}" if call.task.is_workflow else "starts", call)
        call.starts[step] += 1
        self.require(not call.forbidden_by, f"nothing starts after {call.forbidden_by}", call)
        is_due = all(SUCCESS in one.outcomes for one in call.predecessors)
        self.require(is_due, "a call waits for its predecessors", call)
        is_unknown = UNKNOWN in call.answers.values() and not call.may_be_replaced
        self.require(not is_unknown, "a call that was unknown never runs", call)
        is_revoked = REVOKED in call.answers.values() and not call.may_be_replaced
        self.require(not is_revoked, "nothing starts after it was shown as revoked", call)
        if not any(one.may_repeat for one in (call, *call.ancestors)):
            self.require(call.starts[step] == 1, "a call runs once", call)
            self.require(call.ended_s is None, "nothing starts after its final state", call)

    def rerun(self, call: Call) -> None:
        call.is_rerun = True
        call.starts.clear()
        for one in self.calls:
            if one is call or call in one.ancestors:
                one.answers.clear()
                one.ended_s = None
                one.may_be_stopped |= one.is_revoked

    def may_have_expired(self, call: Call) -> bool:
        ended_s = call.sent_s if call.may_be_replaced else call.ended_s
        # A reader may hear of a final state some seconds after it was stored.
        return ended_s is not None and trio.current_time() > ended_s + self.result_expires_s / 2

    def read(self, call: Call, reader: str, state: str, *, is_last: bool = False) -> None:
        """Check a reader's answer. is_last: everything has come to rest."""
        if state == NO_END:
            rule = "each accepted call ends" if call.ended_s is None else "no reader waits in vain"
            self.require(not is_last, rule, call)
            return
        self.note(f"is {state} for {reader}", call)
        is_forgotten = state == UNKNOWN or (state == REVOKED and call.may_be_revoked_again)
        if is_forgotten and self.may_have_expired(call):
            return
        if state == UNKNOWN and any(one.may_be_lost for one in (call, *call.ancestors)):
            return
        may_be_outdated = call.may_be_replaced and (not is_last or self.may_have_expired(call))
        if may_be_outdated and state in {FAILURE, REVOKED}:
            return  # The rerun hasn't reached it yet, or only a reader's cache is left.
        if call.task.is_workflow and state == REVOKED:
            state = FAILURE  # `await` raises the same for a run that fails with a revoked step.
        call.answers[reader] = state
        self.require(state != UNKNOWN, "an accepted call is known until its result expires", call)
        if state != UNKNOWN and call.ended_s is None:
            call.ended_s = trio.current_time()
        self.require(len(set(call.answers.values()) - {UNKNOWN}) < 2, "all readers agree", call)
        if is_last and state != UNKNOWN:
            self.require(state in call.possible_states, "a final state has a cause", call)
