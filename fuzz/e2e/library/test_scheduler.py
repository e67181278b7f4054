"""The example `scheduler` posts each job to a web hook."""

import collections
import functools
import json
import time

import pytest

from cluster import until
from library.examples import add_replicas, bootstrap, try_request

DAY_MILLIS = 86_400_000
DELIVERED = (200, '"Delivered"')

Post = collections.namedtuple("Post", "sender id token payload")


@pytest.fixture(autouse=True)
def posts(cluster):
    """Starts three nodes. Each has its own hook, which identifies the sender of a post."""
    posts = []

    def respond(sender, request, payload):
        is_first = all(post.payload != payload for post in posts)
        posts.append(Post(sender, request.headers["Job-Id"], int(request.headers["Fencing-Token"]), payload))
        if is_first and payload == "kills its sender":
            sender.kill()
        return 500 if is_first and payload == "fails once" else 200

    def arguments(node):
        return [node.data, node.address, cluster.serve_http(functools.partial(respond, node))]

    def states():
        listed = cluster.quorate("members", "-o", "json", "--connect", cluster.nodes[0].peer_address)
        return [member["state"] for member in json.loads(listed.stdout)]

    bootstrap(*add_replicas(cluster, "scheduler", arguments))
    # Two voters serve already, but neither may fail.
    until(lambda: states() == ["member"] * 3, ignore=AssertionError)

    yield posts
    assert len({(post.token, post.sender) for post in posts}) == len({post.token for post in posts})


def request(node, path, body=None):
    return until(lambda: try_request(node.address, path, body))


def submit(node, key, delay_millis=500):
    status, id = request(node, "/jobs", {"key": key, "delay_ms": delay_millis, "payload": key})
    assert status == 200
    return id


def test_key_stands_for_one_job(cluster):
    one, two, three = cluster.nodes
    assert submit(one, "key") == submit(two, "key")
    assert request(two, "/jobs", {"key": "key", "delay_ms": 0, "payload": "another"})[0] == 400
    assert request(three, "/jobs/0/wait")[0] == 404


@pytest.mark.smoke
def test_rejected_job_is_posted_again_during_a_long_poll(cluster, posts):
    id = submit(cluster.nodes[0], "fails once")
    began = time.monotonic()
    # A long poll also returns after 30 s.
    assert request(cluster.nodes[1], f"/jobs/{id}/wait") == DELIVERED or time.monotonic() - began >= 30
    until(lambda: len(posts) > 1)


def test_another_node_posts_a_job_whose_sender_has_died(cluster, posts):
    job = {"key": "key", "delay_ms": 0, "payload": "kills its sender"}
    _, id = until(
        lambda: next(filter(None, (try_request(at, "/jobs", job) for at in cluster.addresses)), None)
    )
    first = until(lambda: posts)[0]

    for node in cluster.others(first.sender):
        until(lambda: request(node, f"/jobs/{id}/wait") == DELIVERED)
    assert posts[-1].token > first.token


def test_jobs_outlast_a_restart_of_all_nodes_and_a_lost_disk(cluster, posts):
    node = cluster.nodes[0]
    tomorrow = submit(node, "tomorrow", DAY_MILLIS)
    jobs = {key: submit(node, key) for key in "abcdefghij"}

    for fault in (lambda: cluster.kill(*cluster.nodes), node.wipe):
        fault()
        cluster.start(*(down for down in cluster.nodes if not down.is_running()))
        for key, id in jobs.items():
            assert submit(node, key) == id
            until(lambda: request(node, f"/jobs/{id}/wait") == DELIVERED)

    assert request(node, f"/jobs/{tomorrow}") == (200, '"Scheduled"')
    assert {(post.payload, post.id) for post in posts} == set(jobs.items())
