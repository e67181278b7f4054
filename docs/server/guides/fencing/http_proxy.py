"""Forwards `PUT` requests to a server, unless a later holder of the lock has sent one to the same path.

usage: http_proxy.py PORT http://SERVER:PORT DATABASE        # with the table of sqlite.sql
"""

import sqlite3
import sys
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer

FENCE = "INSERT INTO fence VALUES (?, ?) ON CONFLICT DO UPDATE SET token = excluded.token"


class Proxy(BaseHTTPRequestHandler):
    timeout = 5  # seconds for which a client may be silent while others wait

    def do_PUT(self):
        body = self.rfile.read(length := int(self.headers["Content-Length"]))
        if len(body) < length:
            return  # the client has ended
        try:
            with sqlite3.connect(sys.argv[3]) as tokens:
                tokens.execute(FENCE, [self.path, int(self.headers["Fencing-Token"])])
            request = urllib.request.Request(sys.argv[2] + self.path, body, dict(self.headers), method="PUT")
            self.send_response(urllib.request.urlopen(request).status)
        except sqlite3.IntegrityError as stale:
            self.send_response(412, str(stale))
        except urllib.error.HTTPError as error:
            self.send_response(error.code)
        self.end_headers()


# One request at a time, so that their order is kept.
HTTPServer(("127.0.0.1", int(sys.argv[1])), Proxy).serve_forever()
