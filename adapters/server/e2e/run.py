"""End-to-end tests of the `quorate` binary: three processes, redis-py, kill -9.

    python3 adapters/server/e2e/run.py target/release/quorate

Prints each claim with its result, then the number of passed and failed ones. Exits with 1 if any failed.
"""

import argparse
import functools
import pathlib
import signal
import sys
import tempfile

import redis
import redis.asyncio

from basics.clients import clients
from claims import Claims
from operation.addresses import addresses
from operation.backup import backup
from operation.bootstrap import bootstrap
from operation.config import config
from operation.costs import costs
from operation.dev import dev
from operation.distance import distance
from operation.formats import formats
from operation.full_disk import full_disk
from operation.healing import healing
from operation.kubernetes import kubernetes
from operation.members import members
from operation.monitoring import monitoring, page
from operation.recover import recover
from operation.security import security
from operation.service import service
from operation.tenants import tenants
from uses.client_libraries import client_libraries
from uses.elections import elections
from uses.fencing import fencing
from uses.jobs import jobs
from uses.libraries import libraries, redis_py
from uses.replies import replies
from uses.sagas import barrier, sagas
from uses.stores import stores

# Time limit of each part.
LIMIT_SECONDS = 900
# Part of the log that is printed of each node after a failure.
LOG_BYTES = 6_000


def main():
    parts = {
        "dev": dev,
        "members": members,
        "addresses": addresses,
        "healing": healing,
        "bootstrap": bootstrap,
        "kubernetes": kubernetes,
        "monitoring": monitoring,
        "recover": recover,
        "backup": backup,
        "config": config,
        "formats": formats,
        "full-disk": full_disk,
        "replies": replies,
        "libraries": libraries,
        "elections": elections,
        "fencing": fencing,
        "jobs": jobs,
        "barrier": barrier,
        "sagas": sagas,
        "security": security,
        "stores": stores,
        "clients": clients,
        "locks": functools.partial(clients, only_locks=True),
        "distance": distance,
        "costs": costs,
        "tenants": tenants,
        "page": page,
        "dask": functools.partial(jobs, options=["--dask"]),
        "late-writes": functools.partial(fencing, holders=1000),
        "client-libraries": client_libraries,
        "redis-py": redis_py,
    }
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary", type=pathlib.Path, help="the quorate binary")
    only = (
        "a part to run, as often as needed. `locks` is the part of `clients` for other redis-py versions,"
        " `dask` is `jobs` on Dask, `late-writes` is a long `fencing`, `stores`, `distance` and `tenants`"
        " take minutes, `page` needs chromium, `costs` strace, and `client-libraries` and `redis-py` what"
        " `.ci/deep` installs"
    )
    parser.add_argument("--only", choices=[*parts, "service"], action="append", default=[], help=only)
    parser.add_argument("--repeat", type=int, default=1, help="number of times that each part runs")
    parser.add_argument("--package", type=pathlib.Path, help="the Debian package, for `service`")
    parser.add_argument(
        "--system", type=pathlib.Path, help="a directory with Debian and systemd, for `service`"
    )
    arguments = parser.parse_args()
    binary = str(arguments.binary.resolve())
    if "service" in arguments.only and not (arguments.package and arguments.system):
        parser.error("`service` needs --package and --system")
    if arguments.package:
        parts["service"] = functools.partial(service, package=arguments.package, system=arguments.system)
    long = (
        "locks",
        "stores",
        "distance",
        "costs",
        "tenants",
        "page",
        "dask",
        "late-writes",
        "client-libraries",
        "redis-py",
    )
    names = arguments.only or [name for name in parts if name not in long]

    def too_long(*_):
        raise SystemExit(f"e2e: stopped after the time limit of {LIMIT_SECONDS} s for each part")

    signal.signal(signal.SIGALRM, too_long)
    signal.signal(signal.SIGTERM, too_long)
    print(f"redis-py {redis.__version__}, {binary}")
    claims = Claims()
    for name in names * arguments.repeat:
        signal.alarm(LIMIT_SECONDS)
        failed = claims.failed
        with tempfile.TemporaryDirectory(prefix="quorate-e2e-") as directory:
            try:
                parts[name](claims, binary, pathlib.Path(directory))
            except Exception as error:  # a step between two claims failed, so the others cannot run
                claims.failed += 1
                print(f"FAILED  {name} stopped between two claims: {type(error).__name__}: {error}")
            if claims.failed > failed:
                for log in sorted(pathlib.Path(directory).rglob("node-*.log")):
                    print(f"-- {log.name}:\n{log.read_text(errors='replace')[:LOG_BYTES]}")
    for skipped in claims.skipped:
        print(f"SKIPPED {skipped}")
    print(f"{claims.passed} passed, {claims.failed} failed")
    return 1 if claims.failed or not claims.passed else 0


if __name__ == "__main__":
    sys.exit(main())
