"""Only plainly harmless values of a script's arguments are shown."""

import shlex

import pytest

from simdist._src.runs.storage.arguments.masking import REFERENCE, mask_argument_copies, mask_arguments, mask_command

ISSUED = "Zq8xK2vN7pL4mR9tB3wY"
#: Commands in which ``@@`` is a secret whose name gives it away, whatever it looks like.
NAMED = [
    "--lr 1 --hf_token @@ --steps 2",
    "--api-key=@@",
    "--password @@",
    "-password @@",
    "--hub.token @@",
    "--hfToken @@",
    "--db_pass @@",
    "+wandb.key=@@ HF_TOKEN=@@",
    "--set auth=@@",
    "--model_args=pretrained=gpt2,token=@@,dtype=half",
    """--config '{"token": "@@", "lr": 1}'""",
    """--config '{"hub": {"password": "@@"}}'""",
    "-c 'train --secret @@ --lr 1'",
    "--header 'Authorization: Bearer @@'",
    "-H 'X-Api-Key: @@'",
    "--data https://host/a.txt?token=@@&v=2",
    "--data postgres://me:@@@host/db",
]
#: Commands in which only its place does.
PLACED = [
    "-t @@",
    "-t@@",
    "-p@@",
    "-u me:@@",
    "--user me:@@",
    "--pin @@",
    "--pw @@",
    "--my_key @@",
    "--password2 @@",
    "--s3bucket_password @@",
    "--password '<@@>'",
    "--cookie id=@@",
    "--set password @@",
    "WANDB.KEY @@",
    "--extra [--password,@@]",
    "--set launch.args.1=@@",
    """--set 'launch.args=["--hf_token","@@"]'""",
    "--webhook https://host/services/@@",
    """--config '{"pin": "@@", "pin": true}'""",
]
#: Commands in which only its form does.
UNNAMED = ["@@", "--a @@", "--a=@@", "a=@@", "-x@@", "--@@", "@@=1", "--model @@", "--data s3://host/@@/a", "[1,@@]"]
FORMS = [
    ISSUED,
    "hf_made_up_0123456789",
    "sk-proj-abcdefghijklmnopqrstuvwx",
    "9f86d081884c7d659a2feaa0c55ad015",
    "a1b2c3d4",
    "4111111111111111x",
    "deadbeef12",
    "123e4567-e89b-12d3-a456-426614174000",
    "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.c2ln",
    "dXNlcjpwYXNzd29yZA==",
    "AKIAIOSFODNN7EXAMPLE",
    "xkcdqwzp",
    "Tr0ub4dor&3",
]


def mask(command, directory="/nonexistent"):
    return mask_arguments(shlex.split(command), directory)[0]


def assert_hidden(command, secret):
    words = shlex.split(command.replace("@@", secret))
    masked, _ = mask_arguments(words, ".")
    for shown in (masked, mask_command(["train.py", *words])):
        assert secret[1:] not in " ".join(shown), words
    assert mask_arguments(masked, ".") == (masked, [])


def test_a_password_that_reads_like_a_word_or_number_is_masked_by_its_name_or_place():
    for command in NAMED + PLACED:
        for secret in ("swordfish", "hunter2", "4815", ISSUED):
            assert_hidden(command, secret)


def test_a_secret_under_any_name_is_masked_by_its_form():
    for command in UNNAMED:
        for secret in FORMS:
            assert_hidden(command, secret)


@pytest.mark.parametrize(
    ("command", "secret"),
    [
        ("@@", "hunter2"),
        ("-x@@", "hunter2"),
        ("--data @@", "48151623"),
        ("--a @@", "Ab-Cd_Ef-Gh"),
        ("--a @@", "correct-horse-battery"),
        ("--a @@", "abcdefghiklmop"),
        ("--a '@@'", "open sesame"),
        ("--password '@@'", "a, b"),
        ("--password @@", "name=word"),
        ("--password @@", "--hunter2"),
        ("--token @@", "-abc"),
        ("--login me @@", "swordfish"),
        ("--login me and @@", "swordfish"),
        ("--secret_value @@", "swordfish"),
        ("Authorization: Bearer @@", "swordfish"),
        ("--data https://host/@@", "hunter2"),
    ],
)
def test_other_secrets_are_masked(command, secret):
    assert_hidden(command, secret)


@pytest.mark.parametrize(
    "command",
    [
        "--lr 3e-4 --eps=.001 --every -1 --max_tokens 10_000_000_000 --seed 1234567890 --n 1048576 -j8 -p 100 -t 0.7",
        "--mode cosine --aa rand-m9-mstd0.5 --param bfloat16 --amp float16 AdamW gpt2 8B -lr 1 -v -- cuda:0 ''",
        "--model meta-llama/Llama-3.2-1B --arch resnet50 --input_bin data/fineweb10B/train_*.bin",
        "--eos_token </s> --experts-per-token=2 data.text_key=body --pad_token_id 50256 --num_key_value_heads 8",
        "--use_auth_token --lr 1 --hf_token -v --use_token True --pin_memory=false",
        """--betas '(0.9, 0.98)' --split 949,50,1 --bleu '{"beam": 5, "sort": ["a"]}' +a.b=[1,2] --set a=1,b=c""",
        "--data s3://bucket/wiki/train.bin --corpus file:/data/books --run_name llama3 --seq2seq NCCL_DEBUG=INFO",
    ],
)
def test_plain_values_are_shown(command, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    words = shlex.split(command)
    assert mask_arguments(words, str(tmp_path)) == (words, [])
    assert mask_command([ISSUED, *words]) == [ISSUED, *words]
    assert list(tmp_path.iterdir()) == []


def test_an_existing_path_is_shown_unless_it_is_a_password(tmp_path, monkeypatch):
    (tmp_path / ISSUED).touch()
    monkeypatch.setenv("HOME", str(tmp_path))
    assert mask(f"{ISSUED} --a=~/{ISSUED} --password {ISSUED} {ISSUED}", str(tmp_path)) == [
        *(ISSUED, f"--a=~/{ISSUED}", "--password", "***", ISSUED)
    ]
    assert REFERENCE.fullmatch(mask(ISSUED)[0])


def test_named_credentials_neither_tell_runs_apart_nor_are_kept():
    for command in [*NAMED, f"--service_token @@{ISSUED}"]:
        first, second = (mask_arguments(shlex.split(command.replace("@@", one)), ".") for one in ("hunter2", "other"))
        assert first == second, command
        assert "hunter2" not in repr(first)


@pytest.mark.parametrize(
    "command",
    [
        "--name my-long-name-of-run-@@",
        "--dataset_key @@",
        "--cache_key the_longest_name_@@",
        "-t@@",
        "token=abc,a=@@",
        "--use_auth_token --checkpointing_@@",
    ],
)
def test_other_masked_values_tell_runs_apart(command):
    first, again, second = (mask(command.replace("@@", one)) for one in ("one", "one", "two"))
    assert first == again != second
    assert REFERENCE.fullmatch(first[-1])


def test_a_digest_depends_on_the_key_of_the_user(tmp_path, monkeypatch):
    mine = mask(ISSUED)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert mask(ISSUED) != mine


def test_copies_of_masked_values_and_their_parts_are_masked():
    words = [
        "--mode",
        "fast",
        "-t",
        "abc",
        "me:swordfish",
        "--a",
        f"https://host/{ISSUED}/x",
        "token=sesame,b=1",
        "a\tb",
    ]
    text = f"fast abc abcd swordfish /{ISSUED}/ host sesame 'a\\tb'"
    assert mask_argument_copies(text, words, mask_arguments(words, ".")[0]) == "fast *** abcd *** /***/ host *** '***'"
