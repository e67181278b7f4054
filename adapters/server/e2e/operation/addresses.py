"""Claims about nodes that move to other peer addresses, and about a spare of an idle cluster."""

import signal
import time

import redis


from claims import equal, until
from cluster import HOST, TIMEOUT, Cluster, Writer, free_ports
from operation.healing import empty
from operation.members import REMOVED, REPLACED_SECONDS, join, latest_id, listed, run, votes

# Time without requests.
IDLE_SECONDS = 2


def reads(node):
    """Whether a node answers a read."""
    try:
        return node.client(retries=0).dbsize() >= 0
    except redis.exceptions.RedisError:
        return False


def stop(nodes):
    for node in nodes:
        node.send(signal.SIGTERM)
    equal([node.ended() for node in nodes], [0] * len(nodes))


def addresses(claims, binary, directory):
    claim = claims.claim
    with Cluster(binary, directory) as cluster:
        cluster.leader()
        one, two, three = cluster.nodes
        with claim("nodes that move one after the other find each other, also after a restart of all"):
            ports = free_ports(3)
            for node, port in zip(cluster.nodes, ports):
                stop([node])
                if node is three:
                    node.command = [
                        binary,
                        "serve",
                        "--data",
                        str(node.data),
                        "--peer-address",
                        f"{HOST}:{port}",
                    ]
                else:
                    # The addresses of the others in its --cluster are the first ones.
                    own = f"{node.number}={HOST}:"
                    node.command = [
                        part.replace(f"{own}{node.peer_port}", f"{own}{port}") for part in node.command
                    ]
                node.start()
                until("it serves its clients", lambda node=node: reads(node), TIMEOUT)
            stop(cluster.nodes)
            for node in cluster.nodes:
                node.start()
            until("all serve their clients", lambda: all(map(reads, cluster.nodes)), TIMEOUT)
        with claim(
            "they are listed at their new addresses, and a new machine at an earlier one replaces nobody"
        ):
            moved = lambda: {number: entry["peer_address"] for number, entry in listed(cluster, one).items()}
            until(
                "they are listed",
                lambda: moved() == dict(enumerate((f"{HOST}:{port}" for port in ports), 1)),
                TIMEOUT,
            )
            (spare,) = Cluster(binary, directory / "spare", 1).nodes
            cluster.nodes.append(spare)
            spare.peer_port = two.peer_port
            own = [
                "--listen",
                f"{HOST}:{spare.port}",
                "--peer-address",
                f"{HOST}:{spare.peer_port}",
                "--data",
                str(spare.data),
            ]
            joined = run(cluster, "join", f"{HOST}:{one.port}", "--spare", *own)
            assert "the node is prepared" in joined.stdout, joined
            spare.command = [binary, "serve", "--data", str(spare.data)]
            spare.start()
            until("it is a spare", lambda: listed(cluster, one).get(4, {}).get("state") == "spare", TIMEOUT)
            stop([spare])
            equal(
                [number for number, entry in listed(cluster, one).items() if not entry["removed"]],
                [1, 2, 3, 4],
            )
        with claim("a node whose port for clients changes is reached at the latest one"):
            for port in free_ports(2):
                stop([one])
                one.port = port
                one.command[one.command.index("--listen") + 1] = f"{HOST}:{port}"
                one.start()
                until(
                    "it is listed there",
                    lambda port=port: listed(cluster, two)[1]["address"] == f"{HOST}:{port}",
                    TIMEOUT,
                )
            until("there is a leader", lambda: cluster.status(two).returncode == 0, TIMEOUT)
        with claim("a spare that starts again finds the leader of an idle cluster"):
            for _ in range(2):
                time.sleep(IDLE_SECONDS)
                spare.start()
                until("it serves its clients", lambda: reads(spare), TIMEOUT)
                stop([spare])
    with Cluster(binary, directory / "replaced") as cluster:
        cluster.leader()
        *others, moved = cluster.nodes
        with claim("a node that moves after the others were replaced finds them, and they find it"):
            for node in others:
                empty(cluster, node, moved)
            stop([moved])
            address = f"{HOST}:{free_ports(1)[0]}"
            moved.command = [binary, "serve", "--data", str(moved.data), "--peer-address", address]
            moved.start()
            until("it serves its clients", lambda: reads(moved), TIMEOUT)
        with claim("a node that moves finds a new leader, which joined while it was down"):
            one, two, _ = cluster.nodes
            until(
                "the others know its address",
                lambda: address in (two.data / "identity.json").read_text(),
                TIMEOUT,
            )
            stop([two])
            (new,) = Cluster(binary, directory / "new", 1).nodes
            cluster.nodes.append(new)
            join(cluster, new, [moved], "--replace", str(latest_id(one)))
            until("it votes", lambda: votes(cluster, moved, new.number), REPLACED_SECONDS)
            equal(one.ended(), REMOVED)
            transfer = ["members", "transfer", str(new.number), "--connect", f"{HOST}:{new.port}"]
            until("it leads", lambda: run(cluster, *transfer).returncode == 0, TIMEOUT)
            writer = Writer(new)
            writer.start()
            # The other peer cannot write its file of identity meanwhile.
            blocked = moved.data / "identity.json.new"
            blocked.unlink()
            blocked.mkdir()
            address = f"{HOST}:{free_ports(1)[0]}"
            two.command = [binary, "serve", "--data", str(two.data), "--peer-address", address]
            two.start()
            until("it serves its clients", lambda: reads(two), TIMEOUT)
            writer.stop()
        with claim(
            "a node that cannot store the new address of a peer continues, starts again, and stores it later"
        ):
            until("it has tried", lambda: "cannot write" in moved.log.read_text(), TIMEOUT)
            stop([moved])
            moved.start()
            until("it serves its clients", lambda: reads(moved), TIMEOUT)
            stop([moved])
            blocked.rmdir()
            moved.start()
            until("it is stored", lambda: address in (moved.data / "identity.json").read_text(), TIMEOUT)
