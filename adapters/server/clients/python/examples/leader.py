"""Works while it leads: of all processes that run this, one prints lines at a time.

usage: leader.py HOST:PORT,... NAME [SECONDS]
"""

import os
import sys
import time

from quorate_client import Client, now


def main():
    nodes, name, ttl = sys.argv[1].split(","), sys.argv[2], float(sys.argv[3]) if len(sys.argv) > 3 else 15
    client = Client(nodes, ttl)
    while True:
        with client.lock(name, value=f"process {os.getpid()}") as leadership:
            while (at := now()) and leadership.holds():
                print(leadership.token, at, flush=True)
                time.sleep(0.05)


if __name__ == "__main__":
    main()
