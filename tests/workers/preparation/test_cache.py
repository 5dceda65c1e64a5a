"""The node's cache never hands out a half-made folder, and never deletes one that is in use."""

import multiprocessing
import os
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.users import NOBODY, needs_root
from workers.preparation import cache as module
from workers.preparation.cache import CacheEntry, NodeCache, set_writable

MB = 1 << 20


def run_to_end(work: Callable[[], None]) -> Future[None]:
    done = Future[None]()
    done.set_result(work())
    return done


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> NodeCache:
    monkeypatch.setattr(module, "FREE_SHARE", 0.0)
    monkeypatch.setattr(module, "start_thread", run_to_end)
    monkeypatch.setattr(module, "_flush_file_system", lambda _: True)  # the whole disk would take seconds
    return NodeCache(tmp_path / "cache", 2.5 * MB)


def fill(folder: Path) -> None:
    assert not any(folder.iterdir())
    (folder / "data").write_bytes(os.urandom(MB))
    set_writable(folder, False)


def use(cache: NodeCache, name: str, make: Callable[[Path], None] = fill) -> CacheEntry:
    return cache.use(name, make, lambda: None)


def cached_names(cache: NodeCache) -> set[str]:
    return {path.name.partition(".")[0] for path in cache.root.iterdir()}


def test_the_least_recently_used_goes_unless_it_is_in_use(cache: NodeCache) -> None:
    held = use(cache, "held")
    for name in ("a", "b"):
        use(cache, name).close()
    assert cached_names(cache) == {"held", "b"}
    time.sleep(0.02)
    held.close()
    use(cache, "c").close()
    assert cached_names(cache) == {"held", "c"}
    assert cache.root.stat().st_mode & 0o077 == 0


def test_a_full_disk_also_frees_a_folder_that_is_still_being_flushed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_flush_file_system", lambda _: time.sleep(0.2))
    cache = NodeCache(tmp_path / "cache", 2.5 * MB)
    use(cache, "downloads").close()
    cache.evict_all()
    assert cached_names(cache) == set()


def test_the_work_of_a_killed_process_is_done_again_or_removed(cache: NodeCache) -> None:
    def dies(folder: Path) -> None:
        fill(folder)
        os._exit(1)

    for name in ("again", "abandoned"):
        (process := multiprocessing.get_context("fork").Process(target=use, args=(cache, name, dies))).start()
        process.join()
        assert (cache.root / name / "data").exists()
    use(cache, "again").close()
    assert cached_names(cache) == {"again"}


@pytest.mark.parametrize("flushed", [True, False])
def test_after_a_power_failure_only_what_was_on_disk_counts(cache: NodeCache, monkeypatch: pytest.MonkeyPatch, flushed: bool) -> None:
    monkeypatch.setattr(module, "_flush_file_system", lambda _: flushed)
    use(cache, "a").close()
    before = (cache.root / "a/data").read_bytes()
    monkeypatch.setattr(module, "_read_boot_id", lambda: "the next boot")
    use(cache, "a").close()
    assert ((cache.root / "a/data").read_bytes() == before) == flushed


def test_users_always_find_a_whole_folder_while_others_evict(cache: NodeCache) -> None:
    def work(number: int) -> None:
        for turn in range(15):
            entry = use(cache, "abcd"[(number + turn) % 4])
            cache.evict(float("inf"))
            assert (entry.path / "data").stat().st_size == MB
            entry.close()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))


def test_each_user_has_a_cache_outside_of_the_home_folder(cache: NodeCache, monkeypatch: pytest.MonkeyPatch) -> None:
    use(cache, "a").close()
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    monkeypatch.delenv("KEEPSTEP_NODE_CACHE", raising=False)
    assert NodeCache.of_this_node().root == Path(f"/var/tmp/keepstep-{other}")
    with pytest.raises(PermissionError, match="belongs to user"):
        use(cache, "a")


@needs_root
def test_no_job_can_write_above_the_builds_of_root(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cargo runs the programs that a .cargo/config.toml above a build names."""
    monkeypatch.delenv("KEEPSTEP_NODE_CACHE", raising=False)
    assert not any(above.stat().st_mode & 0o002 for above in NodeCache.of_this_node().root.parents)


def test_a_wrong_limit_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_NODE_CACHE_GB", "lots")
    with pytest.raises(ValueError, match="KEEPSTEP_NODE_CACHE_GB on the node must be a number of GiB, not 'lots'"):
        NodeCache.of_this_node()


@needs_root
def test_a_cache_that_another_user_has_planted_is_neither_used_nor_cleaned(cache: NodeCache, tmp_path: Path) -> None:
    (tmp_path / "beside").touch()
    cache.root.mkdir()
    (cache.root / "...use").touch()  # names the entry ".."
    os.chown(cache.root, NOBODY, NOBODY)
    with pytest.raises(PermissionError, match="belongs to user nobody"):
        use(cache, "a")
    cache.evict()
    assert (tmp_path / "beside").exists()
