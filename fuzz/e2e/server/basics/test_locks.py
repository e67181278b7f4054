"""Locks on a healthy cluster: redis-py's, those of sessions, and `quorate lock`."""

import asyncio
import json
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis.asyncio
from redis.exceptions import LockNotOwnedError, ResponseError

from cluster import TIMEOUT, until
from server.actions import LATE_SECONDS, LONG_MILLIS, acquire, fence, lock_command, open_session
from server.terminal import Shell

pytestmark = pytest.mark.smoke

CTRL_C = "\x03"
CTRL_Z = "\x1a"
REPORT_SIGNALS = """
import os, signal
awaited = [signal.SIGINT, signal.SIGTERM]
signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
signal.alarm(600)
print("up", os.getpid(), os.getppid(), os.getpgrp())
while True:
    print(signal.sigwait(awaited).name)
"""


def test_lock_excludes_others_until_it_is_released(one, two):
    lock = one.lock("lock", thread_local=False)
    assert lock.acquire(blocking=False)
    assert lock.owned()
    assert two.lock("lock").locked()
    assert not two.lock("lock").acquire(blocking_timeout=0.3)

    threading.Timer(0.3, lock.release).start()
    assert two.lock("lock").acquire(blocking_timeout=TIMEOUT)


def test_lock_is_extended_and_keeps_its_token(one, two):
    with one.lock("lock", timeout=2000) as lock:
        token = fence(one, lock)
        lock.extend(3000)
        assert 5000 - TIMEOUT < two.ttl("lock") <= 5000
        lock.extend(2500, replace_ttl=True)
        assert 2500 - TIMEOUT < two.ttl("lock") <= 2500
        lock.reacquire()
        assert 2000 - TIMEOUT < two.ttl("lock") <= 2000
        assert fence(two, lock) == token > 0


def test_asyncio_lock_is_extended_and_released(healthy, one):
    async def hold():
        client = redis.asyncio.from_url(f"redis://{healthy.nodes[0].address}")
        async with client, client.lock("lock", timeout=2000) as lock:
            await lock.extend(3000)
            assert 5000 - TIMEOUT < one.ttl("lock") <= 5000
            await lock.reacquire()
            assert 2000 - TIMEOUT < one.ttl("lock") <= 2000

    asyncio.run(hold())
    assert one.get("lock") is None


def test_key_without_a_lock_has_no_token(one):
    with one.lock("released"):
        one.set("plain", "value")
    assert one.execute_command("FENCE", "released") is None
    assert one.execute_command("FENCE", "plain") is None


def test_expired_holder_gets_no_token_and_cannot_change_the_lock(healthy, one, two):
    late = one.lock("lock", timeout=0.2)
    assert late.acquire(blocking=False)

    with two.lock("lock", blocking_timeout=TIMEOUT) as lock:
        assert fence(one, late) is None
        for action in (late.reacquire, lambda: late.extend(10), late.release):
            with pytest.raises(LockNotOwnedError):
                action()

        # Without a value, `FENCE` returns the token to any client.
        for node in healthy.nodes:
            assert fence(node.client(), lock) == one.execute_command("FENCE", "lock") > 0


def test_contended_lock_has_one_holder_and_rising_tokens(healthy):
    tokens = []
    resource = threading.Lock()

    def hold(client):
        with client.lock("contended", sleep=0.005, blocking_timeout=TIMEOUT) as lock:
            assert resource.acquire(blocking=False)
            tokens.append(fence(client, lock))
            resource.release()

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(hold, [node.client() for node in healthy.nodes] * 10))
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("millis", [400, 1500])
def test_lock_expires_neither_early_nor_late(one, two, millis):
    began = time.monotonic()
    assert one.set("lock", "first", nx=True, px=millis)
    until(lambda: two.set("lock", "second", nx=True))
    assert 0 <= time.monotonic() - began - millis / 1000 < LATE_SECONDS


def test_only_the_holding_session_releases_a_lock(one, two):
    ann = open_session(one)
    bob = open_session(two)
    token = acquire(one, ann, "table")
    assert acquire(two, ann, "table") == token
    assert acquire(two, bob, "table") is None

    assert one.execute_command("LOCK.RELEASE", bob, "table", token) == 0
    assert one.execute_command("LOCK.RELEASE", ann, "table", token) == 1
    assert acquire(two, bob, "table") > token


def test_waiter_inherits_the_lock_of_an_expired_session(one, two):
    def hold():
        began = time.monotonic()
        return acquire(one, open_session(one, 1000), "inherited") and began

    # The lease may expire before the lock is granted.
    began = until(hold, ignore=ResponseError)
    assert acquire(two, open_session(two), "inherited", LONG_MILLIS)
    assert 1 <= time.monotonic() - began < 1 + LATE_SECONDS


def test_lock_command_passes_name_token_and_exit_status(healthy):
    options = ["--connect", ",".join(healthy.addresses), "--ttl", "1h"]
    first = lock_command(healthy, "job", "echo $QUORATE_LOCK $QUORATE_TOKEN; exit 7", *options)
    name, token = first.line().split()
    assert (name, first.wait()) == ("job", 7)
    assert int(lock_command(healthy, "job", "echo $QUORATE_TOKEN", *options).line()) > int(token)


def test_lock_command_exits_with_3_if_the_lock_stays_held(healthy):
    options = ["--connect", ",".join(healthy.addresses), "--ttl", "1h"]
    holder = lock_command(healthy, "held", "echo held; sleep 600", *options)
    assert holder.line() == "held"
    assert lock_command(healthy, "held", "true", *options, "--wait", "300ms").wait() == 3

    holder.terminate()
    assert lock_command(healthy, "held", "true", *options, "--wait", "1h").wait() == 0


def test_list_has_the_locks_of_sessions_and_of_keys(healthy, one):
    node = healthy.nodes[0]
    for batch in range(24):
        one.mset({f"data-{batch}-{number}": "" for number in range(500)})
    one.set("list-cache", "no lock", px=LONG_MILLIS)
    one.set("list-forever", "no lock", nx=True)
    one.set("list-key", "secret", nx=True, px=LONG_MILLIS)
    node.client(db=3).set("list-other", "secret", nx=True, px=LONG_MILLIS)
    acquire(one, open_session(one), "list-session")

    listed = json.loads(node.quorate("locks", "list-", "-o", "json").stdout)
    assert [lock["name"] for lock in listed] == ["list-key", "list-other", "list-session"]
    assert listed[0]["holders"][0]["token"] == one.execute_command("FENCE", "list-key")
    table = node.quorate("locks").stdout
    assert "list-other  (key in database 3, expires in " in table and "secret" not in table


@pytest.mark.parametrize(
    ("rights", "shown", "missing"),
    [(["+lock.list"], "own-session", "Redis keys"), (["+scan", "+fence", "+pttl"], "own-key", "sessions")],
)
def test_list_names_the_kind_of_locks_that_a_user_may_not_see(healthy, one, rights, shown, missing):
    for name in ("own-key", "foreign-key"):
        one.set(name, "secret", nx=True, px=LONG_MILLIS)
    acquire(one, open_session(one), "own-session")
    one.execute_command("ACL", "SETUSER", "ann", "reset", "on", ">word", "~own-*", "+@connection", *rights)

    result = healthy.quorate("locks", "-o", "json", "--connect", f"redis://ann:word@{healthy.addresses[1]}")
    assert [lock["name"] for lock in json.loads(result.stdout)] == [shown]
    assert f"{missing} are not listed" in result.stderr


@pytest.mark.parametrize("prefix", ["glob*", "glob?", "glob[s]", "glob\\s"])
def test_list_takes_its_prefix_literally(healthy, one, prefix):
    for name in (f"{prefix}-key", "globs-key"):
        one.set(name, "secret", nx=True, px=LONG_MILLIS)

    listed = json.loads(healthy.nodes[0].quorate("locks", prefix, "-o", "json").stdout)
    assert [lock["name"] for lock in listed] == [f"{prefix}-key"]


@pytest.fixture
def shell(cluster, healthy):
    """A shell in which `$lock` takes a lock that no other test uses."""
    name = f"terminal-{time.monotonic_ns()}"
    shell = Shell(cluster, name, "--connect", ",".join(healthy.addresses), "--wait", "1h")
    shell.is_held = lambda: bool(healthy.nodes[0].client().execute_command("LOCK.LIST", name))
    return shell


def has_ended(process):
    return not os.path.exists(f"/proc/{process}")


@pytest.mark.parametrize("source", ["", "</dev/tty"])
def test_command_reads_from_the_terminal(shell, source):
    shell.type(f"stty tostop; $lock -- sh -c 'echo ask; read word {source}; echo got $word.'\n")
    shell.expect("ask")
    shell.type("yes\n")
    assert shell.expect(r"got (\w*)\.")[1] == "yes"


def test_pager_behind_the_command_keeps_the_terminal(shell):
    pager = "{ read line; echo $line; read word </dev/tty; echo got $word; }"
    shell.type(f"$lock -- sh -c 'echo page; exec sleep 600' | {pager}\n")
    shell.expect("page")
    shell.type("q\n")
    shell.expect("got q")


def test_background_job_reads_once_it_is_in_the_foreground(shell):
    shell.type("$lock --ttl 1h -- sh -c 'read word; echo got $word.' &\n")
    shell.expect("Stopped")
    shell.type("fg\nyes\n")
    assert shell.expect(r"got (\w*)\.")[1] == "yes"


def test_ctrl_c_ends_the_calling_script_and_frees_the_lock(shell):
    shell.type("""bash -c '$lock --ttl 1h -- sh -c "echo up; exec sleep 600"; exit 7'\n""")
    shell.expect("up")
    shell.type(CTRL_C)
    shell.expect("prompt>")
    shell.type("echo status $?.\n")
    assert shell.expect(r"status (\d+)\.")[1] == "130"
    assert not shell.is_held()


def test_ctrl_c_arrives_once_and_the_lock_outlasts_the_descendants(cluster, shell):
    (cluster.directory / "child.py").write_text(REPORT_SIGNALS)
    shell.type("$lock --ttl 1h --grace 30m -- sh -c 'python3 child.py & wait'\n")
    child, command, job = map(int, shell.expect(r"up (\d+) (\d+) (\d+)\s").groups())
    shell.type(CTRL_C)
    shell.expect("SIGINT")
    until(lambda: has_ended(command))

    # Only a `quorate lock` that still runs can pass this signal on.
    os.kill(job, signal.SIGTERM)
    assert shell.expect(r"SIG\w+\s")[0].strip() == "SIGTERM"
    assert shell.is_held()

    os.kill(child, signal.SIGKILL)
    until(lambda: not shell.is_held())


def test_ctrl_z_ends_the_renewals_and_the_guard_kills_only_the_command(shell):
    script = 'trap "" TSTP; sleep 600 & echo up $!.; wait'
    shell.type(f"set -o pipefail; $lock --ttl 4s -- sh -c '{script}' | {{ cat; echo pager lives; }}\n")
    child = shell.expect(r"up (\d+)\.")[1]
    shell.type(CTRL_Z)
    shell.expect("Stopped")
    until(lambda: has_ended(child) and not shell.is_held())

    shell.type("fg >/dev/null; echo status $?.\n")
    shell.expect(r"(?s)was lost.*pager lives.*status 4\.")


@pytest.mark.parametrize("caller", ["echo $({})", "exec bash -c '{}; exit'"])
def test_ctrl_z_that_cannot_stop_the_job_does_not_stop_the_command(cluster, shell, caller):
    (cluster.directory / "ask.sh").write_text("echo ask >&2; read word; echo got $word.")
    shell.type(caller.format("$lock --ttl 1h -- env --default-signal sh ask.sh") + "\n")
    shell.expect("ask")
    shell.type(CTRL_Z + "yes\n")
    shell.expect("got yes")


@pytest.mark.parametrize("caller", ["", "setsid"])
def test_command_that_stops_only_itself_is_continued(shell, caller):
    shell.type(f"{caller} $lock --ttl 1h -- sh -c 'kill -TSTP $$; echo continued'\n")
    shell.expect("continued")


SLEEP = "sh -c 'echo up; exec sleep 600'"
STEPS = f"for n in $(seq 100); do ({SLEEP}; echo next step) & done; wait"
# Many processes are signalled between the writer of the pipe and its reader.
PIPELINE = f"sleep 600 | (for n in $(seq 100); do {SLEEP} & done; sh -c 'read line; echo next step'; exit)"


@pytest.mark.parametrize("script", [STEPS, PIPELINE], ids=["steps", "pipeline"])
@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL])
def test_ended_script_does_not_run_its_next_step(cluster, shell, ending, script):
    (cluster.directory / "steps.sh").write_text(script)
    shell.type("sh -c 'echo lock $$.; exec $lock --ttl 1h -- sh steps.sh' | cat; echo ended\n")
    lock = int(shell.expect(r"lock (\d+)\.")[1])
    shell.expect(r"(up\s+){100}")

    os.kill(lock, ending)
    assert "next step" not in shell.expect(r"(?s).*ended")[0]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a PID namespace")
def test_job_whose_leader_is_in_another_pid_namespace_runs(shell):
    shell.type("unshare --pid --fork --mount-proc $lock -- sh -c 'exit 7'; echo status $?.\n")
    assert shell.expect(r"status (\d+)\.")[1] == "7"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a PID namespace")
def test_proc_of_another_pid_namespace_is_refused(shell):
    shell.type("setsid -w unshare --pid --fork $lock -- sh -c 'exit 7'; echo status $?.\n")
    said, status = shell.expect(r"(?s)(.*)status (\d+)\.").groups()
    assert status == "1"
    assert "another PID namespace" in said


def test_missing_command_is_reported_under_tostop(shell):
    shell.type("stty tostop; $lock -- no-such-command; echo status $?.\n")
    shell.expect(r"(?s)cannot run.*status 1\.")
