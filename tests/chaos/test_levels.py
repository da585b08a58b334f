"""What a long run says of growth, and its picture."""

from xml.etree import ElementTree as ET

import pytest

from chaos.checkers.growth import check_resource_growth, check_task_results
from chaos.history import Called, Level, MessageId, Outcome, Publish, Recovered
from chaos.report.usage_chart import render_usage_chart

MIB = 1024 * 1024


def noted(name, at):
    """Levels of two nodes over 1,000 s, of which one thing changes on the second."""
    usual = {"memory": 100 * MIB, "disk": 50 * MIB, "descriptors": 40}
    return [
        Level(float(t), node, **(usual | ({name: at(t)} if node == 2 else {})))
        for t in range(0, 1001, 5)
        for node in (1, 2)
    ]


@pytest.mark.parametrize(
    ("name", "at"),
    [
        ("memory", lambda t: 100 * MIB + t * 200_000),
        ("disk", lambda t: 50 * MIB + t * 400_000),
        ("descriptors", lambda t: 40 + t // 5),
    ],
)
def test_steady_resource_growth_is_reported(name, at):
    [complaint] = check_resource_growth(noted(name, at))

    assert complaint.startswith(f"growth: {name} of node 2 went from ")


@pytest.mark.parametrize(
    "at",
    [
        lambda t: min(t, 200) * MIB,  # it warms up
        lambda t: (100 + t % 60) * MIB,  # it comes and goes
        lambda t: (150 if t < 500 else 40) * MIB,  # it was started again
    ],
)
def test_constant_resource_usage_is_not_reported(at):
    assert [] == list(check_resource_growth(noted("memory", at)))


def test_a_node_that_came_late_is_not_judged():
    assert [] == list(
        check_resource_growth([Level(900.0 + t, 4, t * 100 * MIB, 0, 0) for t in range(100)])
    )


def test_a_task_without_its_result_is_told():
    calls = [Called(1.0, 2.0, True), Called(3.0, 4.0, False), Called(5.0, float("inf"), False)]

    assert [
        "task: a wrong result of a call at 3.0",
        "task: no result of a call at 5.0",
    ] == list(check_task_results(calls))


def test_the_picture_has_a_line_a_node_and_a_dot_a_recovery():
    one = MessageId("p", 1, 1)
    events = [
        *noted("memory", lambda _: MIB),
        Publish(1.0, one, ("q",)),
        Outcome(1.5, one, "ok"),
        Recovered(9.0, 1, "q", 2.0),
    ]

    drawn = ET.fromstring(render_usage_chart(events, title="a & b"))
    assert 3 * 2 + 1 == len(drawn.findall("{*}polyline"))
    assert 1 == len(drawn.findall("{*}circle"))


def test_a_run_without_any_of_it_has_an_empty_picture():
    assert [] == ET.fromstring(render_usage_chart([], title="")).findall("{*}polyline")
