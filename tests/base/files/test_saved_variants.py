"""Files saved by editors and spreadsheets are read correctly, or rejected with an error that names the cause."""

import gzip
import json
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from simdist._src.base.files.json_reader import parse_json
from simdist._src.base.files.size_limits import GRAPH_LIMIT, MAX_TABLE_ROWS, TABLE_LIMIT, YAML_LIMIT
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.files.yaml_io import dump_yaml, parse_yaml
from simdist._src.base.settings.units import parse_rate, parse_size, parse_time
from simdist._src.clock.network.builtin_topologies.from_file import FromFile
from simdist._src.clock.network.traces.columns import parse_heading
from simdist._src.clock.network.traces.config import BandwidthTrace
from simdist._src.clock.network.traces.reader import read_trace_file
from simdist._src.clock.timing.compute import stragglers
from simdist._src.clock.timing.compute.profiles import read_profile
from simdist._src.extras.studies.loading import load_study
from simdist._src.models.data.corpus_loading import load_corpus
from simdist._src.runs.scenario.loading import load_scenario, read_data
from simdist.errors import InputError
from tests.models.corpora import read_corpus


@pytest.fixture
def save(tmp_path):
    def write(name, data):
        (tmp_path / name).write_bytes(data if isinstance(data, bytes) else data.encode())
        return tmp_path / name

    return write


def read_trace(path):
    return read_trace_file(BandwidthTrace(path=str(path)))


TRACE = "seconds,bandwidth (Mbit/s)\n0,20.5\n5,1250\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "note"),
    [
        (TRACE.upper(), None),
        ("SECONDS,BANDWIDTH_MBPS\n0,20.5\n5,1250\n", None),
        ("S,KBPS\n0,20500\n5,1250000\n", None),
        (TRACE.replace(" (", "\xa0\uff08").replace("20.5", "\uff12\uff10\uff0e\uff15"), None),
        (TRACE.replace("1250", "1\u202f250"), None),
        (TRACE.replace("1250", "1'250"), None),
        (f"```csv\n{TRACE}```\n", None),
        ("time,bw\n0 SEC,20.5 MBIT/S\n5 SEC,1 250 mbps\n", None),
        ("TIME (S),BW (MBYTES/S)\n0,2.5625\n5,156.25\n", None),
        ('s,Mbps,Remarks; misc\n0,20.5,"two,\nlines"\n5,1250\n', "Remarks"),
        ("Remarks;s;Mbps\n1.5 hours;0;20,5\n;5;1.250\n", "Remarks"),
        (",s,Mbps\n0,0,20.5\n1,5,1250\n", "column 1"),
        (f"Time and bandwidth\nExported;2024\n\n{TRACE}", "line 4"),
    ],
)
def test_trace_spellings(save, text, note):
    (series,), _, notes = read_trace(save("t.CSV", text))
    assert (series.times, series.values) == ([0, 5], [20.5e6, 1250e6])
    assert note in notes[0] if note else not notes


@pytest.mark.parametrize("text", ["s,factor\n0,80 %\n1,7 %\n", "s,Factor (%)\n0,80\n1,7\n"])
def test_percentages(save, text):
    assert read_trace(save("t.csv", text)).series[0].values == pytest.approx([0.8, 0.07])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (TRACE.replace("\n0,", "\n,"), "line 2: seconds: .*empty"),
        (TRACE.replace("Mbit/s", "MBPS"), "'MBPS' .*bits or bytes"),
        (TRACE.replace("Mbit/s", "MB/s").upper(), "'MB/S' .*bits or bytes"),
        (TRACE.replace("Mbit/s", "baud"), "unit 'baud'"),
        (TRACE.replace("1250", "10\u2076"), "line 3"),
        (TRACE.replace("20.5", "20,5"), "line 2: .*row of 3"),
        ("time,bandwidth\nms,Mbit/s\n0,1\n", "line 2: .*units"),
        ('s,Mbps,note\n0,1,"open\n5,2,ok\n', "quote in line 2"),
        ("s signal Mbps noise\n0 20 7\n", "line 2"),
        (f"0,1\n{TRACE}", "line 1"),
    ],
)
def test_trace_errors_name_the_cause(save, text, cause):
    with pytest.raises(InputError, match=cause):
        read_trace(save("t.csv", text))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("heading", "suffix"),
    [("s", ""), ("ms", ""), ("min", ""), ("Mbps", "e-2"), ("MiB/s", ""), ("bw", " Mbps"), ("s", "ms")],
)
@pytest.mark.parametrize("origin", [Decimal(0), Decimal("0.1")])
def test_column_conversion_matches_cell_conversion_bitwise(heading, suffix, origin):
    cells = [f"{number}{suffix}" for number in np.random.default_rng(0).uniform(0, 1000, 200)]
    one = parse_heading(heading)
    assert one.parse_cells(cells, origin) == [float(one.parse_cell(cell) - origin) for cell in cells]


def test_mahimahi_comments_change_nothing(save):
    assert read_trace(save("a", "0\n70\n\n70\n250\n")) == read_trace(save("b", "# LTE\n0\n70 \n70\n250"))


def test_straggler_spellings(save):
    trace = stragglers.StragglerTrace(
        path=str(save("s.csv", "Report\nHost;SLOWNESS;Worker;Step\n;1,5;1,0e+00;1\xa0200\n"))
    )
    assert trace.slowness(2)(1200) == (1, 1.5)
    assert "'Host'" in trace.input_notes()[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("read", "text", "value"),
    [
        (parse_rate, "100\xa0MBIT/S", 1e8),
        (parse_rate, "941 Mbits/sec", 941e6),
        (parse_rate, "1 500 mbps", 1.5e9),
        (parse_time, "2 \u03bcs", 2e-6),
        (parse_time, "5 MS", 0.005),
        (parse_time, "2 minutes", 120),
        (parse_size, "4 MIB", 4 * 2**20),
    ],
)
def test_unit_spellings(read, text, value):
    assert read(text) == value


@pytest.mark.parametrize(("text", "cause"), [("100MBPS", "bytes"), ("100MB/S", "bytes"), ("1,500Mbps", "decimal")])
def test_ambiguous_rates_are_rejected(text, cause):
    with pytest.raises(ValueError, match=cause):
        parse_rate(text)


@pytest.mark.parametrize(
    "text",
    [
        "a:\n\xa0\xa0b:\xa0[1,\u20092]\xa0\n",
        "a:\t# note\n\t\n  b:\t[1, 2]\t\n",
        json.dumps({"a": {"b": [1, 2]}}, indent="\t"),
    ],
)
def test_yaml_spaces(text):
    assert parse_yaml(text, "test") == {"a": {"b": [1, 2]}}


def test_a_label_keeps_its_joined_emoji(save):
    label = "Dion \U0001f469\u200d\U0001f4bb"
    scenario = load_scenario(str(save("a.yaml", f"label: {label}\nworkload: digits\noptimizer: {{name: sgd, lr: 1}}")))
    assert scenario.label == load_scenario(str(save("b.yaml", scenario.to_yaml()))).label == label


def test_yaml_values_keep_their_spaces():
    data = {"a\xa0": "\xa0b:\u3000c\t#\xa0"}
    assert parse_yaml(dump_yaml(data), "test") == data
    assert parse_yaml("path: my\xa0file", "test") == {"path": "my\xa0file"}


@pytest.mark.parametrize(
    ("read", "text", "cause"),
    [
        (parse_yaml, "a:\n\tb: 1", "line 2.*tab"),
        (parse_json, "[1,\n]", "trailing comma"),
        (parse_json, "// x\n[]", "comment"),
        (parse_json, "[\xa01]", "NO-BREAK SPACE"),
        (parse_json, "\n", "empty"),
    ],
)
def test_syntax_errors_name_the_cause(read, text, cause):
    with pytest.raises(InputError, match=cause):
        read(text, "test")


LINK = {"Bandwidth": "1 GBIT/S", "LATENCY": "5 MS", "Duplex": "Half", "Remarks": "leased"}


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("n.YML", {"Hosts": ["Host0", "b"], "Links": [{"From": "HOST0", "To": "b", **LINK}]}),
        (
            "n.JSON",
            {
                "Nodes": [{"ID": "Host0", "name": "a"}, {"ID": "b", "Worker": 1.0}],
                "Edges": [{"Source": "Host0", "Target": "b", **LINK}],
            },
        ),
    ],
)
def test_network_spellings(save, name, data):
    network = FromFile(path=str(save(name, json.dumps(data))), default_bandwidth="1Mbit/s")
    assert network.hosts(2) == ("Host0", "b")
    assert network.graph(2).edges["Host0", "b"] == {"bandwidth": 1e9, "latency": 0.005, "duplex": "half"}


ARRAY = json.dumps([{"id": 1, "text": "Öl"}, {"text": None}, {"text": "two"}], indent=1, ensure_ascii=False)
LINES = '{"Text": "Öl"}\n\n{"Text": "two"}\n'


@pytest.mark.parametrize(
    ("name", "data", "format"),
    [
        ("a.json", ARRAY, "auto"),
        ("a.JSON", ARRAY.encode("utf-8-sig"), "auto"),
        ("a.jsonl", ARRAY, "auto"),
        ("a.json", f"```json\n{ARRAY}\n```", "auto"),
        ("a.json", ARRAY.encode("utf-16"), "utf-16"),
        ("a.json.gz", gzip.compress(ARRAY.encode(), mtime=0), "gzip"),
        ("a.json", LINES, "auto"),
        ("a.json", LINES.replace("\n", "\r"), "auto"),
    ],
)
def test_json_rows(save, name, data, format):
    path = save(name, data)
    for source in (path, path.parent):
        assert read_corpus(f"file:{source}", format).tokens.numpy().tobytes().decode() == "Öl\ntwo\n"


def test_string_arrays_and_parquet_headings(save, tmp_path):
    pq.write_table(pa.table({"TEXT": ["a", "b"]}), tmp_path / "a.PARQUET")
    for path in (tmp_path / "a.PARQUET", save("a.json", '["a", "b"]')):
        assert read_corpus(f"file:{path}", "auto").tokens.numpy().tobytes() == b"a\nb\n"


def test_raw_json_is_never_trained_on_silently(save):
    path = save("a.json", '[{"body": "a"}]')
    with pytest.raises(InputError, match=r"row 1.*workload.fields={text: body}"):
        load_corpus(f"file:{path}")
    assert "workload.field" in read_corpus(f"file:{path.parent}", "auto").notes[-1]
    assert "workload.field" in read_corpus("file:" + str(save("b.json", f'{{"data": {ARRAY}}}'))).notes[-1]
    verbatim = read_corpus(f"file:{path}", "text")
    assert (verbatim.tokens.numpy().tobytes(), verbatim.notes) == (path.read_bytes(), ())


@pytest.mark.parametrize(
    ("name", "limit", "read"),
    [
        ("scenario.yaml", YAML_LIMIT, read_data),
        ("study.yaml", YAML_LIMIT, load_study),
        ("profile.json", YAML_LIMIT, read_profile),
        ("t.csv", TABLE_LIMIT, read_trace),
        ("n.json", GRAPH_LIMIT, lambda path: FromFile(path=path).graph(2)),
        ("n.graphml", GRAPH_LIMIT, lambda path: FromFile(path=path).graph(2)),
    ],
)
def test_oversized_files_are_rejected_unread(tmp_path, name, limit, read):
    with (tmp_path / name).open("wb") as file:
        file.truncate(limit.max_bytes + 1)
    with pytest.raises(InputError, match=f"at most {limit.max_bytes // 10**6}MB"):
        read(str(tmp_path / name))


def test_row_limit_exempts_mahimahi(save):
    count = MAX_TABLE_ROWS + 2
    with pytest.raises(InputError, match=f"{MAX_TABLE_ROWS:,} rows"):
        read_trace(save("t.csv", "s,bw\n" + "0,1\n" * count))
    assert read_trace(save("packets", "1\n" * count)).series[0].values == [count * 12e6]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "output"),
    [("scenario.yaml", "environment.json"), ("sweep.yaml", "seed=0/scenario.yaml"), ("study.yaml", "runs/sweep.yaml")],
)
def test_stored_configurations_have_no_size_limit(save, tmp_path, name, output):
    (tmp_path / output).parent.mkdir(exist_ok=True)
    save(output, "{}")
    size = YAML_LIMIT.max_bytes + 1
    assert len(read_text(save(name, "#" * size), name, "YAML file")) == size
