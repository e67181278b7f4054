"""A TCP proxy that delays or loses bytes."""

import asyncio
import contextlib
import socket
import threading

from cluster import LOOPBACK


class Link:
    """Passes the connections to `port` on to `target`. While it is cut, it loses what is sent."""

    def __init__(self, cluster, target, port=0, delay=0):
        self.target = target
        self.delay = delay
        self.is_cut = False

        listener = socket.create_server((LOOPBACK, port))
        self.port = listener.getsockname()[1]
        has_ended = threading.Event()
        threading.Thread(target=asyncio.run, args=[self.serve(listener, has_ended)]).start()
        cluster.callback(has_ended.set)

    async def serve(self, listener, has_ended):
        with contextlib.closing(await asyncio.start_server(self.connect, sock=listener)):
            await asyncio.to_thread(has_ended.wait)

    async def connect(self, near_reader, near_writer):
        try:
            far_reader, far_writer = await asyncio.open_connection(LOOPBACK, self.target)
            await asyncio.gather(self.forward(near_reader, far_writer), self.forward(far_reader, near_writer))
        except (OSError, asyncio.CancelledError):
            near_writer.close()

    async def forward(self, reader, writer):
        def deliver(data):
            if not self.is_cut and not writer.is_closing():
                writer.write(data)

        loop = asyncio.get_running_loop()
        try:
            while data := await reader.read(1 << 16):
                loop.call_later(self.delay, deliver, data)
        finally:
            loop.call_later(self.delay, writer.close)
