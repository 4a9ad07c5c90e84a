"""One machine's metadata service on loopback, for EC2, Google or Azure.

with metadata_service("ec2") as cloud, Launch(folder, *cloud.overrides) as launch:
    cloud.preempt()
"""

import json
import threading
import time
import uuid
from contextlib import contextmanager, suppress
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

NAME = "Trainers_1"  # of the machine, on Azure


class MetadataServer(ThreadingHTTPServer):
    """Demands the headers and tokens that the real service does."""

    daemon_threads = False

    def __init__(self, cloud):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.cloud = cloud
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.overrides = (f"spot={cloud}", f"spot.endpoint={self.url}")
        self.requests = []  # paths
        self.skew_s = 0  # of the service's clock
        self.sends_date = True
        self.raw = None  # bytes to send in place of each answer
        self.silent = False  # it accepts requests, and never answers
        self.closing = threading.Event()
        self.tokens = set()
        self.gives_tokens = True
        self.requires_tokens = True
        self.cancel()

    def now_s(self):
        return time.time() + self.skew_s

    def cancel(self):
        """Withdraw all that was announced."""
        self.items = {}
        self.events = []

    def preempt(self, in_s=None):
        """Announce a preemption, by default with the usual notice.  Google names no time."""
        if self.cloud == "ec2":
            end = self._iso(120 if in_s is None else in_s)
            self.items["spot/instance-action"] = json.dumps({"action": "terminate", "time": end})
        elif self.cloud == "google":
            self.items["preempted"] = "TRUE"
        else:
            self.schedule("Preempt", 30 if in_s is None else in_s)

    def warn(self):
        """Recommend a rebalance on EC2; elsewhere announce maintenance in an hour."""
        if self.cloud == "ec2":
            self.items["events/recommendations/rebalance"] = json.dumps(
                {"noticeTime": self._iso(0)}
            )
        elif self.cloud == "google":
            self.items["maintenance-event"] = "TERMINATE_ON_HOST_MAINTENANCE"
        else:
            self.schedule("Redeploy", 3600)

    def schedule(self, kind, in_s, machines=(NAME,)):
        """Add one of Azure's events; with ``in_s=None`` it has started."""
        event = {
            "EventId": str(uuid.uuid4()),
            "EventType": kind,
            "ResourceType": "VirtualMachine",
            "Resources": machines,
            "EventStatus": "Started" if in_s is None else "Scheduled",
            "NotBefore": "" if in_s is None else formatdate(self.now_s() + in_s, usegmt=True),
        }
        self.events.append(event)

    def _iso(self, in_s):
        return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self.now_s() + in_s))


class _Handler(BaseHTTPRequestHandler):
    def handle(self):
        with suppress(OSError):  # the client has gone
            super().handle()

    def do_GET(self):
        server = self.server
        server.requests.append(self.path)
        if server.silent:
            server.closing.wait()
        elif server.raw is not None:
            self.wfile.write(server.raw)
        else:
            status, body = getattr(self, f"_{server.cloud}")()
            self.send_response_only(status)
            if server.sends_date:
                self.send_header("Date", formatdate(server.now_s(), usegmt=True))
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body.encode())

    do_PUT = do_GET

    def _ec2(self):
        server = self.server
        if (self.command, self.path) == ("PUT", "/latest/api/token"):
            if not 1 <= int(self.headers.get("X-aws-ec2-metadata-token-ttl-seconds", 0)) <= 21600:
                return 400, ""
            server.tokens.add(token := uuid.uuid4().hex)
            return (200, token) if server.gives_tokens else (403, "")
        token = self.headers["X-aws-ec2-metadata-token"]
        if (token or server.requires_tokens) and token not in server.tokens:
            return 401, ""
        return self._item("/latest/meta-data/", {"instance-id": "i-0123456789abcdef0"})

    def _google(self):
        if self.headers["Metadata-Flavor"] != "Google":
            return 403, ""
        usual = {"preempted": "FALSE", "maintenance-event": "NONE"}
        return self._item("/computeMetadata/v1/instance/", usual)

    def _azure(self):
        if self.headers["Metadata"] != "true" or "api-version=" not in self.path:
            return 400, ""
        events = self.server.events
        document = json.dumps({"DocumentIncarnation": len(events), "Events": events})
        return self._item(
            "/metadata/", {"instance/compute/name": NAME, "scheduledevents": document}
        )

    def _item(self, prefix, usual):
        body = (usual | self.server.items).get(self.path.partition("?")[0].removeprefix(prefix))
        return (404, "") if body is None else (200, body)


@contextmanager
def metadata_service(cloud):
    with MetadataServer(cloud) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()
            thread.join()
