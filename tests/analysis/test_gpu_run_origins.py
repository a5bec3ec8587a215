"""The readers that rebuild the tables of GPU runs, on invented rows in each origin's format."""

import pytest

from analysis.fidelity.gpu_runs import origins
from analysis.fidelity.gpu_runs.tables import build_scenario, read_runs

NANOTRON = """job_id,name,status,hidden_size,num_layers,num_heads,vocab_size,seq_len,dp,tp,pp,mbs,batch_accum,\
zero_stage,tok/s/gpu,AllReduce (GB/s),Mem Res (GB)
1,kept,Success,2048,16,32,131072,4096,4,2,1,2,3,1,1024,400,20
2,faulty network,Success,2048,16,32,131072,4096,8,1,1,2,3,1,1024,50,20
3,early pipeline,Success,2048,16,32,131072,4096,4,1,2,2,3,1,1024,400,20
4,failed,Other,2048,16,32,131072,4096,2,4,1,2,3,1,1024,400,20
"""
MOSAICML = """| Model | SeqLen (T) | # GPUs | GPU | MicroBatchSize | GradAccum | Throughput (T/s) \
| GlobalBatchSize (T) | Precision | Activation Checkpointing |
| --- |
| 1b | 512 | 8 | a100_40gb | 2 | 3 | 2048 | 24576 | bf16 | True |
| 1b | 2048 | 8 | a100_40gb | 2 | 3 | 2048 | 98304 | bf16 | True |
"""
NEMO = """| Model FP8 (TP=2,PP=2, MBS=2) | Throughput on 16x H100 GPUs (GBS=24) |
|---|---|
| Training step time (seconds per step) | 12
"""
SIMUMAX = """| case | real ms | real alloc GiB |
|---|---|---|
| llama3_70b_tp2_pp1_dp4_l12_mbc3_cef | 12000 | 60 |
| another_model_tp1 | 1 | 1 |
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reader", "text", "count", "expected"),
    [
        (origins.read_nanotron, NANOTRON, 1, {"dp": 4, "tp": 2, "microbatch": 2, "tied": 1, "reserved_gib": 20}),
        (origins.read_mosaicml, MOSAICML, 1, {"dp": 8, "device_gb": 40, "checkpointing": "full", "hidden": 8192}),
        (origins.read_nemo, NEMO, 4, {"dp": 4, "pp": 2, "microbatch": 2, "precision": "fp8"}),
        (origins.read_simumax, SIMUMAX, 1, {"dp": 4, "tp": 2, "depth": 12, "allocated_gib": 60}),
    ],
    ids=list(origins.ORIGINS),
)
def test_an_origins_rows_become_a_table_that_can_be_planned(tmp_path, reader, text, count, expected):
    origins.build_table(reader(lambda _: text)).to_csv(tmp_path / "table.csv", index=False)
    runs = read_runs(tmp_path)
    assert len(runs) == count
    expected = {**expected, "accumulate": 3, "step_seconds": 12}
    assert runs.iloc[0][list(expected)].to_dict() == expected
    run = next(runs.itertuples())
    assert build_scenario(run, {}).workers == run.gpus
