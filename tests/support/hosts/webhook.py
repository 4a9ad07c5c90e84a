"""An HTTP receiver of notifications, on loopback."""

import contextlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from launching import wait_for

TOKEN = "T0KEN-of-the-webhook"


class Webhook(ThreadingHTTPServer):
    """Answers with the next of ``statuses``, then 200; None waits until ``release`` is set."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/hook/{TOKEN}?a=1&b=2"
        self.statuses, self.requests, self.release = [], [], threading.Event()

    @property
    def messages(self):
        """A request that timed out on a busy machine is sent again, and counts once."""
        return list({json.dumps(body): body for _, _, body in list(self.requests)}.values())

    @property
    def kinds(self):
        """Without those that a busy machine may cause."""
        kinds = [message["kind"] for message in self.messages]
        return [kind for kind in kinds if kind not in ("verdict", "wait", "wait_ended")]

    def wait_for(self, kind):
        return wait_for(lambda: [one for one in self.messages if one["kind"] == kind], 120)[0]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.statuses.pop(0) if self.server.statuses else 200
        self.server.requests.append((self.path, self.headers, body))
        if status is None:
            self.server.release.wait()
            return
        with contextlib.suppress(OSError):
            self.send_response(status)
            self.send_header("Location", "/elsewhere")
            self.send_header("Retry-After", "7" if status == 429 else "")
            self.end_headers()

    def log_message(self, *arguments):
        pass


@contextlib.contextmanager
def receiving():
    with Webhook() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.release.set()
            server.shutdown()
            thread.join()
