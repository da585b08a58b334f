from random import Random

from chaos.nemesis.damage import flip_random_bits

WHOLE = b"\xff" * 1000
SNAPSHOTS = ["snapshots/000-1.state", "snapshots/001-1.state"]


def test_flipped_bits_hit_every_node_but_leave_one_snapshot_of_each_group(tmp_path):
    folders = [tmp_path / name for name in "abc"]
    names = [*SNAPSHOTS, "segments/1.log"]
    for seed in range(10):
        for path in (folder / name for folder in folders for name in names):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(WHOLE)

        flip_random_bits(folders, Random(seed))

        for folder in folders:
            assert any((folder / name).read_bytes() != WHOLE for name in names)
        for name in SNAPSHOTS:
            assert any((folder / name).read_bytes() == WHOLE for folder in folders)
