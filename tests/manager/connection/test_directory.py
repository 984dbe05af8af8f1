"""The default data directory of an embedded manager."""

from pathlib import Path

from raftalloc import ResourceManager


def test_embedded_and_cluster_data_share_a_parent_directory(tmp_path, monkeypatch, run):
    async def scenario():
        async with ResourceManager():
            pass

    monkeypatch.chdir(tmp_path)
    Path("raftalloc-data", "n1").mkdir(parents=True)  # as `raftalloc up` does with cluster.toml
    run(scenario())
    assert sorted(each.name for each in Path("raftalloc-data").iterdir()) == ["local", "n1"]


def test_data_in_the_old_default_location_is_found(tmp_path, monkeypatch, run):
    async def scenario():
        async with ResourceManager(data_dir="raftalloc-data") as earlier:
            await earlier.set_quota("compliance", {"cpu": 7})
        async with ResourceManager() as manager:
            assert (await manager.get_quota_usage("compliance")).cpu.limit == 7

    monkeypatch.chdir(tmp_path)
    run(scenario())
