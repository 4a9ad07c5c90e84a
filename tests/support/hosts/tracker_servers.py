"""Stand-ins on loopback for the servers of W&B and MLflow, which keep runs, stall and fail."""

import gzip
import json
import re
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

STALL = "stall"  # as a fault: no response while the server runs


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        data, url = self.rfile.read(int(self.headers.get("Content-Length", 0))), urlsplit(self.path)
        data = gzip.decompress(data) if data[:2] == b"\x1f\x8b" else data
        body = json.loads(data) if data[:1] == b"{" else dict(parse_qsl(url.query))
        server = self.server
        kind, body = server.parse(url.path, body)
        server.requests.append(kind)
        if (fault := server.fault(kind, body)) == STALL:
            server.closing.wait()
            return
        with server.lock:
            reply = json.dumps({} if fault else server.reply(kind, body)).encode()
        with suppress(ConnectionError):  # the client was killed
            self.send_response(fault or 200)
            self.send_header("Content-Length", str(len(reply)))
            self.end_headers()
            self.wfile.write(reply)

    def do_GET(self):
        self.do_POST()

    def log_message(self, *args):
        pass


class _Server(ThreadingHTTPServer):
    """``fault(kind, body)`` returns an HTTP status, STALL, or something false to serve."""

    daemon_threads = False

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.fault = lambda kind, body: None
        self.requests, self.runs = [], {}
        self.lock, self.closing = threading.Lock(), threading.Event()

    def __enter__(self):
        self._thread = threading.Thread(target=self.serve_forever, args=(0.02,))
        self._thread.start()
        return self

    def __exit__(self, *error):
        self.closing.set()
        self.shutdown()
        self._thread.join()
        self.server_close()


class WandbServer(_Server):
    """``runs`` has each run's config, and ``rows`` its history."""

    def __init__(self):
        super().__init__()
        self.rows = {}
        self.variables = {
            "WANDB_MODE": "online",
            "WANDB_BASE_URL": self.url,
            "WANDB_API_KEY": "x" * 40,
            "WANDB_ERROR_REPORTING": "false",
            "WANDB_X_DISABLE_STATS": "true",
            "WANDB_X_DISABLE_META": "true",
            "WANDB_X_DISABLE_MACHINE_INFO": "true",
        }

    def parse(self, path, body):
        if path.endswith("/file_stream"):
            return "file_stream", body | {"name": path.split("/")[-2]}
        operation = re.match(r"\s*\w+ (\w+)", body.get("query", ""))
        return operation[1] if operation else path, body.get("variables") or {}

    def reply(self, kind, body):
        name = body.get("name") or body.get("id")
        project = {"id": "p", "name": "p", "entity": {"id": "e", "name": "e"}}
        run = {"id": name, "name": name, "displayName": name, "project": project}
        data = {"viewer": {"id": "e", "entity": "e", "username": "e"}}
        if kind == "file_stream":
            if chunk := (body.get("files") or {}).get("wandb-history.jsonl"):
                first, rows = chunk["offset"], [json.loads(row) for row in chunk["content"]]
                self.rows.setdefault(name, [])[first : first + len(rows)] = rows
            return {}
        if kind == "UpsertBucket":
            self.runs[name] = json.loads(body.get("config") or "{}") or self.runs.get(name, {})
            data = {"upsertBucket": {"bucket": run}}
        elif kind == "RunResumeStatus":
            rows = self.rows.get(name, [])
            run |= {
                "config": json.dumps(self.runs.get(name)),
                "wandbConfig": '{"t": 1}',
                "summaryMetrics": json.dumps(rows[-1] if rows else {}),
                "historyTail": json.dumps([json.dumps(row) for row in rows[-1:]]),
                "historyLineCount": len(rows),
                "eventsTail": "[]",
                "eventsLineCount": 0,
                "logLineCount": 0,
            }
            data = {"model": project | {"bucket": run if name in self.runs else None}}
        elif kind == "CreateRunFiles":
            data = {"createRunFiles": {"runID": name, "uploadHeaders": [], "files": []}}
        return {"data": data}


class MlflowServer(_Server):
    """``runs`` has each run's ``info`` and all of its ``metrics``."""

    def __init__(self):
        super().__init__()
        self.variables = {
            "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "0",
            "MLFLOW_DISABLE_TELEMETRY": "true",
        }

    def steps(self, key):
        """For each run, the steps that have a value of ``key``."""
        runs = self.runs.values()
        return [sorted(m["step"] for m in run["metrics"] if m["key"] == key) for run in runs]

    def parse(self, path, body):
        kind = path.rpartition("/")[2]
        metrics = [body] if kind == "log-metric" else body.get("metrics", [])
        return kind, body | {"metrics": [m | {"step": int(m.get("step", 0))} for m in metrics]}

    def reply(self, kind, body):
        if kind == "create":
            body["run_id"] = name = f"{len(self.runs):032x}"
            info = {"run_id": name, "run_name": "run", "experiment_id": body["experiment_id"]}
            info |= {"status": "RUNNING", "lifecycle_stage": "active", "artifact_uri": "artifacts"}
            self.runs[name] = {"info": info, "metrics": []}
        run = self.runs[body["run_id"]]
        run["metrics"] += body["metrics"]
        run["info"]["status"] = body.get("status", run["info"]["status"])
        if kind == "get-history":
            return {"metrics": [m for m in run["metrics"] if m["key"] == body["metric_key"]]}
        latest = {m["key"]: m for m in sorted(run["metrics"], key=lambda m: m["step"])}
        data = {"metrics": list(latest.values())}
        return {"run": {"info": run["info"], "data": data}, "run_info": run["info"]}
