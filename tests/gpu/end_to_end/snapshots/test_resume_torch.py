"""PyTorch's kinds of parallelism under NCCL: after a SIGKILL, the bits of a run without ftrain."""

import os
import shutil
import signal
from contextlib import nullcontext

import gpu_controls
import pytest
import torch
import torch.distributed as dist
from resume_runs import (
    CHECKPOINT_AT,
    FAULT_AT,
    STEPS,
    assert_same,
    crash,
    finish,
    gpu_of,
    killed,
    launching,
    results,
    resume,
    torchrun,
    waiting,
    with_nans,
    write_options,
)

import ftrain
from ftrain.checkpoint.device import StreamEvents
from ftrain.runtime.extensions.pipeline import batch_check
from ftrain.runtime.step.observers.uneven import JoinWatch

SCRIPT = "resume_torch_job.py"
CASES = ["ddp", "fp16", "fsdp", "offload", "tp", "pipeline", "fsdp_without_dropout", "tp_resharded"]
SKIPPING = ["fsdp_skipping"]

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """Where plain PyTorch saves the state of the checkpoint's step, to change its layout."""
    return str(tmp_path_factory.mktemp("whole") / "state.pt")


@pytest.fixture(scope="module")
def plain(tmp_path_factory, whole):
    folder = tmp_path_factory.mktemp("plain")
    return torchrun(folder, SCRIPT, CASES + SKIPPING, whole=whole, whole_at=CHECKPOINT_AT)


@pytest.fixture(scope="module")
def crashed_fsdp(tmp_path_factory):
    folder = tmp_path_factory.mktemp("crashed")
    crash(folder, SCRIPT, "fsdp_without_dropout")
    return folder


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("case", "source"),
    [
        ("ddp", "memory"),
        ("fsdp", "parity"),
        ("offload", "memory"),
        ("tp", "memory"),
        ("pipeline", "parity"),
    ],
)
def test_a_killed_job_ends_as_without_ftrain(tmp_path, plain, case, source):
    assert_same(killed(tmp_path, SCRIPT, case, source), plain[case])


@pytest.mark.end_to_end
@pytest.mark.parametrize("case", SKIPPING)
def test_nans_leave_no_trace_but_the_skipped_batch(tmp_path, plain, case):
    assert_same(with_nans(tmp_path, SCRIPT, case), plain[case])


@pytest.mark.end_to_end
def test_fp16_skips_the_same_steps_before_and_after_the_kill(tmp_path, plain):
    found = killed(tmp_path, SCRIPT, "fp16", "memory")
    assert_same(found, plain["fp16"])
    assert found[0]["state"]["updates"] == STEPS - 2


@pytest.mark.end_to_end
def test_a_checkpoint_of_fsdp2_resumes_with_tensor_parallelism(tmp_path, plain, crashed_fsdp):
    shutil.copytree(crashed_fsdp / "run", tmp_path / "run")
    assert_same(resume(tmp_path, SCRIPT, "tp_resharded"), plain["tp_resharded"])


@pytest.mark.end_to_end
@pytest.mark.needs("pyarrow")
def test_a_direct_upload_resumes_on_a_new_machine_with_another_layout(tmp_path, plain):
    tokens = "spot=other", f"checkpoint.remote={(tmp_path / 'bucket').as_uri()}"
    crash(tmp_path / "old", SCRIPT, "fsdp_without_dropout", tokens=tokens)
    found = resume(tmp_path / "new", SCRIPT, "tp_resharded", tokens=tokens)
    assert_same(found, plain["tp_resharded"])
    assert not list(tmp_path.glob("*/run/**/*.seg"))


@pytest.mark.end_to_end
@pytest.mark.gpus(3)
@pytest.mark.usefixtures("plain")
def test_a_checkpoint_of_two_gpus_resumes_on_three(tmp_path, whole, crashed_fsdp):
    case = "fsdp_without_dropout_resharded"
    expected = torchrun(tmp_path / "plain", SCRIPT, [case], ranks=3, whole=whole)
    shutil.copytree(crashed_fsdp / "run", tmp_path / "run")
    assert_same(resume(tmp_path, SCRIPT, case, ranks=3), expected[case])


@pytest.mark.end_to_end
@pytest.mark.gpus(4)
def test_checkfree_averages_the_neighbours_and_a_step_never_waits_for_the_gpu(tmp_path):
    write_options(tmp_path, ftrain=True, fault_at=FAULT_AT)
    tokens = "--local-nodes=4", "recovery=checkfree"
    with launching(tmp_path, "resume_checkfree_job.py", *tokens) as launch:
        agents = [waiting(launch, rank)[1] for rank in range(4)]
        os.kill(agents[1], signal.SIGKILL)
        finish(launch, "checkfree")
    found = results(tmp_path, "checkfree", 4)
    assert "was not compared" not in launch.shown
    before, rebuilt, after = (torch.tensor(one["state"]["restored"]) for one in found[:3])
    (stage,) = launch.events("incident")[0]["restore"]["stages"]
    first, second = stage["weights"]
    assert first != second
    torch.testing.assert_close(rebuilt, first * before + second * after, rtol=0, atol=1e-3)
    for rank, one in enumerate(found):
        assert one["contexts"] == [gpu_of(rank)]
        assert [one["synchronizations"][str(STEPS - back)] for back in (1, 2, 3)] == [0, 0, 0]


def test_different_batches_raise_in_the_next_step_also_if_the_gpu_has_kept_up(monkeypatch):
    def passed_events(gpus):
        events = StreamEvents(gpus)
        events.synchronize()
        return events

    monkeypatch.setattr(batch_check, "StreamEvents", passed_events)
    equal, different = torch.tensor([[1.0, 1.0], [1.0, 2.0]], device="cuda")
    check = batch_check.BatchCheck(stages=2)
    assert not check.add(equal)
    assert check.add(different)
    with pytest.raises(ftrain.SessionError, match="stages 0 and 1"):
        check.add(equal)
    assert not check.add(equal)


@pytest.mark.needs("transformers")
def test_a_pipeline_loads_a_llama_onto_the_gpu(tmp_path, capsys):
    from safetensors.torch import save_file
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=16, num_hidden_layers=1, attn_implementation="eager", **sizes)
    reference, rows = LlamaForCausalLM(config), torch.arange(10).view(2, 5)
    mask = (rows != 7).long()
    reference(rows, attention_mask=mask, labels=rows).loss.backward()
    save_file(reference.state_dict(), tmp_path / "model.safetensors")
    with torch.device("meta"):
        model = LlamaForCausalLM(config)
    pipeline = ftrain.Pipeline(model, weights=tmp_path, device="cuda")
    pipeline.step(rows, rows, attention_mask=mask)
    assert "was not compared" not in capsys.readouterr().err
    for name, parameter in pipeline.module.named_parameters():
        torch.testing.assert_close(parameter.grad.cpu(), reference.get_parameter(name).grad)


@pytest.mark.may_leak("NCCL keeps its bootstrap sockets")
def test_counting_the_ranks_under_join_does_not_wait_for_the_kernels_of_the_step():
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
        watch = JoinWatch([model], lambda: (0, 0), nullcontext, lambda: None)
        with model.join():
            model(torch.ones(4, device="cuda")).sum().backward()
            with gpu_controls.held(at_most_s=5):
                watch.end_step()
                assert not torch.cuda.current_stream().query()
        assert not watch.uneven
    finally:
        dist.destroy_process_group()
