"""A real Prometheus on loopback, from the Debian package of that name."""

import contextlib
import json
import os
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request

import pytest
import yaml
from locations import ROOT
from s3_server import free_port

MONITORING = ROOT / "examples" / "monitoring"


def program(name):
    if not shutil.which(name):
        (pytest.fail if os.environ.get("CI") else pytest.skip)("install the package prometheus")
    return name


def promtool(*arguments, text=""):
    command = [program("promtool"), *arguments]
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr


def get(port, path="/metrics"):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        error.close()
        raise


class Prometheus:
    def __init__(self):
        self.port = free_port()

    def ready(self):
        with contextlib.suppress(OSError):
            return get(self.port, "/-/ready")

    def query(self, expression):
        """The values of an instant query."""
        answer = get(self.port, f"/api/v1/query?{urllib.parse.urlencode({'query': expression})}")
        return [float(series["value"][1]) for series in json.loads(answer)["data"]["result"]]


@contextlib.contextmanager
def scraping(folder, port):
    """Run the example configuration against ``port``."""
    config = yaml.safe_load((MONITORING / "prometheus.yml").read_text())
    # The rules look at one scrape a second, and must not miss the last one.
    config["global"] = {"scrape_interval": "1500ms", "evaluation_interval": "1s"}
    del config["alerting"]  # the tests start no Alertmanager
    config["rule_files"] = [str(MONITORING / name) for name in config["rule_files"]]
    config["scrape_configs"][0]["static_configs"] = [{"targets": [f"127.0.0.1:{port}"]}]
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    server = Prometheus()
    command = [
        program("prometheus"),
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/tsdb",
        f"--web.listen-address=127.0.0.1:{server.port}",
        "--log.level=warn",
    ]
    with subprocess.Popen(command) as process:
        try:
            yield server
        finally:
            process.kill()
