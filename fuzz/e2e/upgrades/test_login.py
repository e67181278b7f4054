"""An upgrade records the need for a login, and locks no client out."""

import pytest

from server.logins import admits, is_closed, requires_password, restart

pytestmark = pytest.mark.upgrades


def switch(node, release, has_password):
    node.command[0] = release / "quorate"
    restart(node, has_password)


@pytest.mark.parametrize("protected", [2, 3])
def test_each_node_keeps_its_clients_through_upgrade_and_rollback(cluster, releases, protected):
    cluster.programs = releases.old
    nodes = cluster.serve()
    has_password = {node: node.number <= protected for node in nodes}
    for node in nodes:
        switch(node, releases.old, has_password[node])

    for release in (releases.new, releases.old, releases.new):
        for node in nodes:
            switch(node, release, has_password[node])
            assert all(requires_password(one) if has_password[one] else admits(one) for one in nodes)

    restart(nodes[0], has_password=False)
    assert is_closed(nodes[0])
