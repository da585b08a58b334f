"""What a user installs: the wheel in an environment of its own, with all that it needs or a part.

The dependencies are those of this environment, linked into the new one: nothing is downloaded.
"""

from __future__ import annotations

import importlib.metadata
import os
import re
import subprocess
import sys
import urllib.request
import venv
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder
from packaging.requirements import Requirement

from tests.support import nodes

ROOT = Path(__file__).parents[1]
PUBLISH = """
import sys
from leveret.client.blocking import connect
with connect(sys.argv[1]) as connection:
    channel = connection.channel()
    channel.declare_queue("hares")
    channel.publish(b"Hello, hare!", "hares")
    for message in channel.consume("hares"):
        print(message.body.decode())
        break
"""
FARM = """
import os
from leveret.tasks import Celery
app = Celery("farm", broker=os.environ["FARM_URL"], backend="rpc://")
@app.task
def add(x, y):
    return x + y
"""
CALL = "from farm import add; print(add.delay(2, 2).get(timeout=30))"


class Environment:
    """A fresh virtual environment with the wheel, and of the dependencies those that are wanted."""

    def __init__(self, folder: Path, wheel: Path, wanted: list[str]) -> None:
        venv.create(folder, symlinks=True)
        self.bin = folder / "bin"
        (packages,) = folder.glob("lib/python*/site-packages")
        for distribution in _with_their_own(wanted):
            for top in {file.parts[0] for file in distribution.files or []}:
                if top not in {"..", "__pycache__"}:
                    (packages / top).symlink_to(Path(str(distribution.locate_file(top))))
        self._pip = [sys.executable, "-m", "pip", "--python", str(folder)]
        install = ["install", "--quiet", "--no-index", "--no-deps", str(wheel)]
        subprocess.run([*self._pip, *install], check=True)

    def check(self) -> str:
        """Return which requirements pip misses, a line each."""
        command = [*self._pip, "check"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def run(
        self, *command: str, folder: Path, code: int = 0, **environment: str
    ) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [self.bin / command[0], *command[1:]],
            cwd=folder,
            env={**_without_ours(), **environment},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert code == done.returncode, done.stderr
        return done


def _without_ours() -> dict[str, str]:
    """Return the environment variables, but for those that would lead back to this environment."""
    return {key: text for key, text in os.environ.items() if not key.startswith("PYTHON")}


def _with_their_own(wanted: list[str]) -> list[importlib.metadata.Distribution]:
    """Return the installed distributions that fit the requirements, with what those need."""
    found: dict[str, importlib.metadata.Distribution] = {}
    waiting = [Requirement(line) for line in wanted]
    while waiting:
        requirement = waiting.pop()
        if requirement.marker is not None and not requirement.marker.evaluate({"extra": ""}):
            continue
        distribution = importlib.metadata.distribution(requirement.name)
        if distribution.name not in found:
            found[distribution.name] = distribution
            waiting += [Requirement(line) for line in distribution.requires or []]
    return list(found.values())


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    [built] = WheelBuilder(str(ROOT)).build(directory=str(folder), versions=["standard"])
    return Path(built)


def metadata_of(wheel: Path) -> importlib.metadata.PackageMetadata:
    [distribution] = importlib.metadata.distributions(path=[str(wheel)])
    return distribution.metadata


def test_an_index_shows_how_to_install_and_no_link_or_picture_that_leads_nowhere(
    wheel: Path,
) -> None:
    description = metadata_of(wheel).get_payload()  # type: ignore[attr-defined]

    first = re.search(r"^```console\n(.+?)^```", description, re.MULTILINE | re.DOTALL)
    assert first is not None
    assert "$ pip install leveret" in first[1]
    assert "text/markdown" == metadata_of(wheel)["Description-Content-Type"]
    assert [] == re.findall(r"\]\((?!https?://)[^)]*\)", description)
    assert [] == re.findall(r"^!.*", description, re.MULTILINE)


def test_the_extras_bring_what_the_package_imports_and_no_more(wheel: Path) -> None:
    page = (ROOT / "docs/guides/install.md").read_text(encoding="utf-8")
    extras = set(re.findall(r"`leveret\[(\w+)\]`", page))
    requires = [Requirement(line) for line in metadata_of(wheel).get_all("Requires-Dist") or []]
    brought = {
        requirement.name.lower()
        for requirement in requires
        for extra in extras
        if requirement.marker is not None and requirement.marker.evaluate({"extra": extra})
    }

    # A Django without tasks of its own runs on newer Pythons, too.
    assert all(not re.search("python", str(requirement.marker)) for requirement in requires)
    imported = {
        name
        for path in (ROOT / "nodes/leveret").rglob("*.py")
        for name in re.findall(r"^\s*(?:from|import) (\w+)", path.read_text(), re.MULTILINE)
    }
    names = importlib.metadata.packages_distributions()
    assert brought <= {found.lower() for name in imported for found in names.get(name, [])}


def test_the_wheel_with_its_dependencies_is_a_broker_and_its_clients(
    wheel: Path, tmp_path: Path
) -> None:
    requires = metadata_of(wheel).get_all("Requires-Dist") or []
    installed = Environment(tmp_path / "all", wheel, requires)
    management = nodes.free_port()
    broker = nodes.node(tmp_path, settings=[f"management.listen=127.0.0.1:{management}"])
    broker.arguments[:3] = [str(installed.bin / "leveret")]
    broker.environment = _without_ours()

    assert "No broken requirements found.\n" == installed.check()
    broker.start()
    try:
        printed = installed.run("python", "-c", PUBLISH, broker.urls[0], folder=tmp_path).stdout
        with urllib.request.urlopen(f"http://127.0.0.1:{management}/", timeout=10) as page:
            assert b"<title>" in page.read()
    finally:
        assert 0 == broker.stop()
    assert "Hello, hare!\n" == printed
    installed.run("python", "-c", "import leveret.tasks, leveret.testing", folder=tmp_path)


def test_the_packages_for_clients_alone_are_enough_for_clients_and_workers(
    wheel: Path, tmp_path: Path
) -> None:
    page = (ROOT / "docs/guides/install.md").read_text(encoding="utf-8")
    [shown] = re.findall(r'^\$ pip install (".+")$', page, re.MULTILINE)
    installed = Environment(tmp_path / "part", wheel, re.findall('"(.+?)"', shown))
    broker = nodes.node(tmp_path)
    (tmp_path / "farm.py").write_text(FARM, encoding="utf-8")
    broker.start()
    worker = nodes.LeveretProcess(["worker", "-A", "farm", "-c", "1"], [], tmp_path / "worker.log")
    worker.arguments[:3] = [str(installed.bin / "leveret"), "--workdir", str(tmp_path)]
    worker.environment = {**_without_ours(), "FARM_URL": broker.urls[0]}
    worker.start()
    try:
        sent = installed.run("python", "-c", PUBLISH, broker.urls[0], folder=tmp_path).stdout
        called = installed.run("python", "-c", CALL, folder=tmp_path, FARM_URL=broker.urls[0])
    finally:
        worker.stop()
        broker.stop()
    refused = installed.run("leveret", "node", folder=tmp_path, code=2).stderr

    assert ("Hello, hare!\n", "4\n") == (sent, called.stdout)
    assert re.fullmatch(
        r"leveret: `leveret node` needs the package \w+, which is missing.+\n", refused
    )
    assert "To repair your installation, run `pip install leveret`" in refused
