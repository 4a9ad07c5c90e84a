"""The Kubernetes manifests fit the published schemas."""

import os
import re
import shutil
import subprocess

import pytest
import yaml
from cluster_run import RECIPES
from kubernetes_validate import ValidationError, validate
from kubernetes_validate.utils import latest_version

from ftrain.comms.errors import UsageError
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.supervisor.scheduler_job import EXIT_REPEATED

OLDEST = "1.33"


def documents(name):
    """With the lines for RDMA and locked memory uncommented."""
    text = re.sub(r"(?m)^( +)# (.* (RDMA|MEMLOCK))$", r"\1\2", (RECIPES / name).read_text())
    return list(yaml.safe_load_all(text))


def indexed_job():
    """The Job, the name that its command must give as the endpoint, and no further variables."""
    service, job = documents("indexed_job.yaml")
    name = job["metadata"]["name"]
    assert service["spec"]["selector"] == {"batch.kubernetes.io/job-name": name}
    assert service["spec"]["clusterIP"] == "None"
    assert job["spec"]["template"]["spec"]["subdomain"] == service["metadata"]["name"]
    return job, f"{name}-0.{service['metadata']['name']}:29400"


def kubeflow_job():
    """The Job that Kubeflow Trainer's torch plugin and JobSet make, and its master's address."""
    runtime, train_job = documents("kubeflow.yaml")
    assert train_job["spec"]["runtimeRef"]["name"] == runtime["metadata"]["name"]
    name, trainer = train_job["metadata"]["name"], train_job["spec"]["trainer"]
    (replicated,) = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    job = {"apiVersion": "batch/v1", "kind": "Job", **replicated["template"]}
    job["metadata"]["name"] = f"{name}-{replicated['name']}-0"
    nodes, master = trainer["numNodes"], f"{job['metadata']['name']}-0.{name}"
    job["spec"] |= {"completionMode": "Indexed", "completions": nodes, "parallelism": nodes}
    (container,) = job["spec"]["template"]["spec"]["containers"]
    container |= {key: trainer[key] for key in ("image", "command", "args")}
    container["resources"] = trainer["resourcesPerNode"]
    index = "metadata.annotations['batch.kubernetes.io/job-completion-index']"
    container["env"] += [
        {"name": "PET_NNODES", "value": str(nodes)},
        {"name": "PET_NPROC_PER_NODE", "value": "auto"},
        {"name": "PET_NODE_RANK", "valueFrom": {"fieldRef": {"fieldPath": index}}},
        {"name": "PET_MASTER_ADDR", "value": master},
        {"name": "PET_MASTER_PORT", "value": "29500"},
    ]
    return job, f"{master}:29500"


@pytest.mark.slow
@pytest.mark.parametrize("version", [OLDEST, latest_version()])
def test_the_objects_fit_the_schemas_of_kubernetes(version):
    job, _ = kubeflow_job()
    for document in (*documents("indexed_job.yaml"), *documents("dead_hosts.yaml"), job):
        validate(document, version, strict=True)
    job["spec"]["podFailurePolicy"]["rules"][1]["onExitCode"] = {}
    with pytest.raises(ValidationError, match="onExitCode"):
        validate(job, version, strict=True)


@pytest.mark.parametrize("manifest", [indexed_job, kubeflow_job])
def test_a_job_outlasts_the_back_off_and_ends_at_a_usage_error(manifest):
    spec = manifest()[0]["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    overrides = [word for word in container["command"] if word.startswith("launch.")]
    assert resolve(overrides).launch.join_timeout_s > 2 * 600  # Kubernetes waits 600 s at most
    rule = spec["podFailurePolicy"]["rules"][-1]
    final_codes = [UsageError.exit_code, EXIT_REPEATED]
    assert (rule["action"], rule["onExitCodes"]["values"]) == ("FailJob", final_codes)
    assert "cpu" in container["resources"]["requests"].keys() - container["resources"]["limits"]
    assert "ftrain-node" in spec["template"]["metadata"]["labels"]


@pytest.mark.parametrize("manifest", [indexed_job, kubeflow_job])
def test_the_commented_lines_give_the_container_rdma(manifest):
    (container,) = manifest()[0]["spec"]["template"]["spec"]["containers"]
    security = container["securityContext"]
    assert security["capabilities"]["add"] == ["IPC_LOCK", "DAC_OVERRIDE", "SYS_NICE"]
    assert (security["runAsUser"], security["runAsNonRoot"]) == (0, False)
    assert container["resources"]["limits"]["rdma/rdma_shared_device_a"] == "1"
    assert {"name": "NCCL_NET", "value": "IB"} in container["env"]


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="needs root, setpriv")
@pytest.mark.parametrize("manifest", [indexed_job, kubeflow_job])
def test_root_with_only_those_capabilities_can_write_to_the_users_claim(manifest, tmp_path):
    pod = manifest()[0]["spec"]["template"]["spec"]
    owner = pod["securityContext"]
    os.chown(tmp_path, owner["runAsUser"], owner["runAsGroup"])
    tmp_path.chmod(0o755)
    added = pod["containers"][0]["securityContext"]["capabilities"]["add"]
    capabilities = ",".join(["-all", *(f"+{name.lower()}" for name in added)])
    container = ["setpriv", f"--regid={owner['runAsGroup']}", "--clear-groups", "--inh-caps=-all"]
    subprocess.run([*container, f"--bounding-set={capabilities}", "mkdir", tmp_path / "run"])
    assert (tmp_path / "run").is_dir()


def stated(parsed, document):
    """The part of ``parsed`` that has the keys of ``document``; fails if one was dropped."""
    if isinstance(document, dict):
        return {key: stated(parsed[key], value) for key, value in document.items()}
    if isinstance(document, list):
        return [stated(*pair) for pair in zip(parsed, document, strict=True)]
    return parsed


@pytest.mark.slow
def test_the_kubeflow_objects_fit_its_api():
    from kubeflow_trainer_api import models

    for document in documents("kubeflow.yaml"):
        assert document["apiVersion"] == "trainer.kubeflow.org/v1alpha1"
        model = getattr(models, f"TrainerV1alpha1{document['kind']}")
        assert stated(model.from_dict(document).to_dict(), document) == document
        document["spec"]["misspelled"] = 1  # the models drop unknown fields
        with pytest.raises(KeyError, match="misspelled"):
            stated(model.from_dict(document).to_dict(), document)
