"""Client libraries of several languages, unmodified, while each node is killed in turn.

A program in `clients` runs for each library. Its arguments are the library and the addresses of the nodes. It
tries what the library offers, acquires a lock, and extends it until its input ends. It writes a line for each
extension, and errors to standard error. A lock that is lost cannot be extended any more.

`.ci/release` installs the libraries and builds the programs, in target/ci/clients.
"""

import sys
from pathlib import Path

import pytest

from cluster import until

pytestmark = pytest.mark.release

SOURCES = Path(__file__).parents[1] / "clients"
# Those in cluster or sentinel mode know all nodes. Others know one, or two.
LIBRARIES = {
    "Python": [
        "redis-py, cluster",
        "redis-py, sentinel",
        "redis-py asyncio, cluster",
        "valkey-py",
        "valkey-py, cluster",
        "valkey-py, sentinel",
        "valkey-glide, cluster",
        "redlock-py",
        "pottery",
        "tooz, sentinel",
        "django-redis, sentinel",
        "celery, sentinel",
        "celery-redbeat",
    ],
    "Node.js": [
        "ioredis",
        "ioredis, cluster",
        "ioredis, sentinel",
        "node-redis",
        "node-redis, cluster",
        "node-redis, sentinel",
        "redlock",
        "redis-semaphore",
        "bullmq",
    ],
    "Go": ["redigo", "redigo, sentinel", "redisc"],
    "Rust": ["redis-rs", "redis-rs, cluster", "rslock, cluster", "fred", "fred, cluster", "fred, sentinel"],
    "Ruby": ["redis-rb", "redis-rb, cluster", "redis-rb, sentinel", "sidekiq, sentinel"],
    "PHP": ["symfony-lock, phpredis cluster", "symfony-lock, predis cluster", "laravel, cluster"],
}


def assert_progress(client):
    """Waits for several extensions, since the first one may precede the latest fault."""
    before = client.output().count("extended\n")
    until(lambda: client.output().count("extended\n") >= before + 3 or client.poll() is not None)
    assert client.poll() is None


@pytest.mark.parametrize(
    ("language", "library"), [(language, name) for language, names in LIBRARIES.items() for name in names]
)
def test_library_keeps_its_lock_while_each_node_is_killed(cluster, programs, language, library):
    installed = programs.parent / "ci/clients"
    environment = {"PYTHONPATH": installed / "python", "NODE_PATH": installed / "node/node_modules"}
    commands = {
        "Python": [sys.executable, SOURCES / "python.py"],
        "Node.js": ["node", SOURCES / "node.cjs"],
        "Go": [installed / "go"],
        "Rust": [installed / "rust/debug/clients"],
        "Ruby": ["ruby", SOURCES / "ruby.rb"],
        "PHP": ["php", SOURCES / "php.php"],
    }
    cluster.serve()
    client = cluster.spawn(*commands[language], library, *cluster.addresses, environment=environment)
    assert_progress(client)

    for node in cluster.nodes:
        node.kill()
        if library.endswith(("cluster", "sentinel")):
            assert_progress(client)
        node.start()
        cluster.leader()
        assert_progress(client)

    client.stdin.close()
    assert client.wait() == 0


@pytest.mark.parametrize("tests", ["tests/test_lock.py", "tests/test_asyncio/test_lock.py"])
def test_suite_of_redis_py_passes(healthy, programs, tests):
    source = programs.parent / "ci/redis-py"
    assert source.is_dir(), f"this test needs the source package of redis-py in {source}"
    command = [sys.executable, "-m", "pytest", tests, f"--redis-url=redis://{healthy.nodes[0].address}/9"]
    healthy.run(*command, cwd=source, environment={"PYTHONPATH": source / "packages"})
