"""An operator, who works by the runbook or makes mistakes, while the faults continue.

Each action uses the public commands, repeats one that fails, and believes one that succeeds.
"""

import contextlib
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

from faults.checks import INJECTED_PANIC
from faults.history import Failure

UNSHARDED = {"server", "memory", "redb"}
LIBRARY = {"memory", "redb", "shards"}
MAX_NODES = 7

ACTIONS = {}


def action(subjects=UNSHARDED | LIBRARY, min_nodes=1):
    def register(method):
        method.subjects = subjects
        method.min_nodes = min_nodes
        ACTIONS[method.__name__.replace("_", "-")] = method
        return method

    return register


def available(subject):
    return [name for name, method in ACTIONS.items() if subject in method.subjects]


class Operator:
    def __init__(self, site, rng):
        self.site = site
        self.rng = rng
        self.history = site.history
        self.members = site.members
        self.insist = site.insist
        self.backup = None
        self.oldest_release = 1

    def work(self, names, seed):
        """Draws some kinds of actions, and takes them until the faults end."""
        swarm = self.rng.sample(names, self.rng.randint(2, len(names)))
        # A round has time for only a few actions. Successive seeds begin with each action in turn.
        name = names[seed % len(names)]

        while self.history.now() < self.site.faults_end:
            time.sleep(self.rng.random())
            if len(self.members) < ACTIONS[name].min_nodes:
                name = "add-node"

            with self.history.record("action", name=name):
                ACTIONS[name](self)
            name = self.rng.choice(swarm)

    # By the runbook.

    @action()
    def restart_in_turn(self):
        for node in self.some_members():
            self.restart(node)

    @action()
    def add_node(self):
        if len(self.members) >= MAX_NODES:
            self.retire(self.any_member())
        self.join()
        self.settle()

    @action(min_nodes=2)
    def remove_node(self):
        if self.site.subject == "shards" and len(self.members) == 3:
            self.add_node()
        self.retire(self.any_member())

    @action(min_nodes=3)
    def replace_node(self):
        lost = self.any_member()
        lost.switch_off()
        self.members.remove(lost)

        self.join()
        self.retire(lost)

    @action(min_nodes=3)
    def replace_disk(self):
        self.empty(self.any_member())
        self.settle()

    @action(min_nodes=3)
    def replace_disks_in_turn(self):
        for node in self.some_members():
            self.empty(node)
        self.settle()

    @action(UNSHARDED, min_nodes=2)
    def transfer_leadership(self):
        with contextlib.suppress(Failure):
            self.any_member().operate("members", "transfer", self.any_member().peer_address)

    @action(LIBRARY)
    def upgrade(self):
        """Rolls the next release out, and then either goes back or finishes."""
        for node in self.some_members():
            node.release = 2
            self.restart(node)

        release = self.rng.randint(self.oldest_release, 2)
        for node in self.members:
            if node.release != release:
                node.release = release
                self.restart(node)

        if release == 2:
            self.insist("the upgrade", lambda: self.any_member().operate("upgrade"))
            self.oldest_release = 2

    @action(LIBRARY)
    def renew_certificates(self):
        self.site.quorate("certificates", "issue")

    @action()
    def back_up(self):
        def attempt():
            with self.history.record("backup") as backup:
                file = f"{backup['call']:.3f}.backup"
                self.any_member().operate("backup", file)
            return file

        self.backup = self.insist("the backup", attempt)

    @action()
    def restore(self):
        self.restore_on([self.any_member()])

    @action()
    def recover(self):
        # The checks know one point of loss, so the survivor needs a replica of each shard.
        while self.site.subject == "shards" and len(self.members) > 3:
            self.retire(self.any_member())
        survivor = self.any_member()

        # The survivor has each write that precedes its last read, so the checks treat it as a backup.
        def lose_the_others():
            with self.history.record("backup"), survivor.connect() as connection:
                for key in survivor.KEYS_OF_ALL_LOGS:
                    connection.read(key)
                survivor.switch_off()

        self.insist(f"a read on {survivor}", lose_the_others)
        self.backup = None

        remains = survivor.data.rename(survivor.data.with_name("remains"))
        self.begin_anew([survivor], "recover", "--from", remains, "--accept-data-loss")
        shutil.rmtree(remains)

    # By mistake.

    @action(min_nodes=2)
    def restore_on_each_node(self):
        self.restore_on(self.members)

    @action()
    def start_without_volumes(self):
        self.use_wrong_path(self.members, "empty")
        self.start(*self.members)

    @action(min_nodes=3)
    def start_without_one_volume(self):
        node = self.any_member()
        self.use_wrong_path([node], "empty")
        self.start(node)
        self.settle()

    @action(min_nodes=3)
    def start_old_node_after_restore(self):
        self.back_up()
        node = self.any_member()
        node.switch_off()
        node.data.rename(node.data.with_name("old"))

        self.restore()
        with self.history.record("fault", name="old-data", nodes=[node.number]):
            self.use_wrong_path([node], "old")
        self.start(node)

    @action(UNSHARDED, min_nodes=2)
    def remove_and_shut_down(self):
        """Shrinks the cluster, and stops each node as soon as its removal has returned."""
        for node in self.some_members()[: len(self.members) - 1]:
            self.remove(node)
            node.shut_down()
        self.settle()

    @action()
    def change_list(self):
        """Restarts a node with a list that is longer, shorter or in another order."""
        node = self.any_member()
        others = self.site.others(node)
        usual = node.listed

        node.listed = self.rng.sample(others, self.rng.randint(1, len(others)))
        if node in usual:
            node.listed.insert(self.rng.randint(0, len(node.listed)), node)
        self.restart(node)
        node.listed = usual

    @action()
    def start_removed_node(self):
        if len(self.members) == len(self.site.nodes):
            self.remove_node()

        node = self.rng.choice([node for node in self.site.nodes if node not in self.members])
        node.switch_on()
        self.overlook()
        node.switch_off()

    @action(LIBRARY)
    def deploy_panicking_release(self):
        self.deploy_and_go_back("panicking-release", "PANIC", INJECTED_PANIC)

    @action(LIBRARY)
    def change_type(self):
        """Deploys a release whose commands have their fields in another order."""

        # A cluster without any data has nothing to misread, and would accept the release.
        def write_to_all_logs():
            node = self.any_member()
            with node.connect() as connection:
                for key in node.KEYS_OF_ALL_LOGS:
                    connection.request("append", key=key, text="")

        self.insist("a write", write_to_all_logs)
        self.deploy_and_go_back("changed-type", "REORDERED", "1")

    @action(LIBRARY)
    def change_limits(self):
        """A small table refuses some idempotency keys. A replay with a large one has to refuse them too."""
        self.deploy_and_go_back("changed-limits", "FEW_KEYS", "1")

    @action(LIBRARY)
    def install_foreign_certificate(self):
        node = self.any_member()
        self.site.quorate("certificates", "issue", node.host.address, "--dir", "foreign")
        node.shut_down()
        node.authority = "foreign"
        node.switch_on()

        self.overlook()
        node.authority = "certificates"
        self.restart(node)

    # Steps.

    def any_member(self):
        return self.rng.choice(self.members)

    def some_members(self):
        """The members in any order. Half of the time, the operator is interrupted before the end."""
        count = self.rng.choice([len(self.members), self.rng.randint(1, len(self.members))])
        return self.rng.sample(self.members, count)

    def bootstrap(self, count, first_start=None):
        self.members += [self.site.add_node() for _ in range(count)]
        for node in self.members:
            node.listed = list(self.members)

        (first_start or self.init_one_node)()
        self.start(*self.members)
        self.settle()

    def any_first_start(self):
        ways = [self.init_one_node, self.init_each_node]
        # Only the server's directory can be prepared by the command line.
        return self.rng.choice(ways + [self.init_in_start_scripts] * (self.site.subject == "server"))

    def init_one_node(self):
        for node in self.members:
            node.switch_on()

        first = self.any_member()
        self.insist("`quorate init`", lambda: first.id or first.operate("init"))

    def init_each_node(self):
        """A playbook runs `init` on all hosts at once. A node that has heard of a cluster refuses it."""

        def attempt():
            with ThreadPoolExecutor(len(self.members)) as pool:
                calls = [pool.submit(node.operate, "init") for node in self.members]
            if all(call.exception() for call in calls) and not any(node.id for node in self.members):
                calls[0].result()

        for node in self.members:
            node.switch_on()
        self.insist("`quorate init`", attempt)

    def init_in_start_scripts(self):
        for node in self.members:
            self.site.operate("init", *node.location)
            node.switch_on()
            time.sleep(self.rng.choice([0, 0, 1, 3]))

    def lose_early_disk(self, first):
        """The first node that joins a new cluster gets another disk, before a majority has started."""
        early = self.rng.choice([node for node in self.members if node is not first])
        first.switch_on()
        early.switch_on()
        time.sleep(self.rng.uniform(2, 4))
        early.switch_off()
        early.wipe()

    def join(self):
        node = self.site.add_node()
        node.listed = list(self.members)
        node.release = self.oldest_release
        self.members.append(node)
        self.start(node)

    def start(self, *nodes):
        for node in nodes:
            node.switch_on()
        for node in nodes:
            self.insist(f"the readiness of {node}", node.check_ready)

    def restart(self, node):
        node.shut_down()
        self.start(node)

    def empty(self, node):
        node.switch_off()
        node.wipe()
        if set(node.listed) != set(self.members):
            node.listed = [member for member in self.members if member is not node]
        self.start(node)

    def settle(self):
        """Waits until the command line shows the intended members, and no change in progress."""
        self.insist("the change of members", lambda: self.any_member().check_settled(self.members))

    def remove(self, node):
        def attempt():
            contact = self.any_member()
            if any(row["peer_address"] == node.peer_address for row in contact.member_table()):
                contact.remove(node)

        self.history.note("step", name="remove", node=node.number)
        if node in self.members:
            self.members.remove(node)
        self.insist(f"the removal of {node}", attempt)

    def retire(self, node):
        self.remove(node)
        self.settle()
        node.switch_off()

    def restore_on(self, nodes):
        if not self.backup:
            self.back_up()
            time.sleep(self.rng.uniform(0, 2))
        self.begin_anew(nodes, "restore", self.backup)

    def begin_anew(self, firsts, *command):
        """Stops the old cluster, runs `command` on the first nodes, and lets the other nodes join."""

        def prepare(node):
            node.wipe()
            self.site.operate(*command, *node.location)

        for node in self.members:
            node.switch_off()
        self.history.note("restore", name=command[0])

        for node in self.members:
            node.wipe()
            node.listed = list(self.members)

        for node in firsts:
            self.insist(f"`quorate {command[0]}`", prepare, node)
        if len(firsts) == 1 and len(self.members) > 3:
            self.lose_early_disk(*firsts)
        for node in self.members:
            node.switch_on()

        # The nodes tell the operator to keep one of several clusters.
        if len(firsts) > 1:
            self.overlook()
        for node in firsts[1:]:
            node.switch_off()
            node.wipe()
        self.start(*self.members)
        self.settle()

    def deploy_and_go_back(self, name, variable, value):
        """Runs some members with a variable in their environment, until the operator notices the mistake."""
        nodes = self.some_members()
        with self.history.record("fault", name=name, nodes=[node.number for node in nodes]):
            for node in nodes:
                node.shut_down()
                node.host.environment[variable] = value
                node.switch_on()

            self.overlook()
            for node in nodes:
                node.switch_off()
                del node.host.environment[variable]
        self.start(*nodes)

    def use_wrong_path(self, nodes, folder):
        """Runs nodes on another directory, until the operator stops them and corrects the path."""
        for node in nodes:
            node.shut_down()
        for node in nodes:
            self.history.note("step", name=f"use {folder} directory", node=node.number)
            node.host.data = node.data.with_name(folder)
            node.switch_on()

        self.overlook()
        for node in nodes:
            node.switch_off()
            node.wipe()
            node.host.data = node.data.with_name("data")

    def overlook(self):
        """Lets the time pass in which nobody notices a mistake."""
        time.sleep(self.rng.uniform(1, 8))
