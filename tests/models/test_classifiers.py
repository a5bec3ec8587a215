"""Image folders, labels and validation metrics of classifiers."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image

import simdist
from simdist._src.models.data.shard_assignment import encode_groups
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.page.headline import state_conclusion
from simdist.errors import InputError
from simdist.workloads import Digits, ModuleWorkload
from tests.models import user_tuning as user


def workload(**changes):
    settings = {"model": user.classifier, "loss": F.cross_entropy, "dataset": user.points, "validation": user.points}
    return ModuleWorkload(**(settings | changes), batch=8)


def build(settings):
    return settings.build(0, torch.float32, torch.device("cpu"))


def train(folder, metrics=None, **changes):
    settings = {"steps": 4, "mesh": {"replicas": 2}, "engine": {"name": "inline"}, "evaluation": {"every": 1}} | changes
    scenario = simdist.Scenario(workload=workload(metrics=metrics), optimizer={"name": "sgd", "lr": 0.5}, **settings)
    return simdist.run(scenario, folder, progress=False)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return train(tmp_path_factory.mktemp("metrics") / "run", user.error)


@pytest.mark.slow
@pytest.mark.parametrize("metrics", [None, user.error])
@pytest.mark.parametrize(
    "changes", [{"engine": {"name": "stacked"}}, {"mesh": {"stages": 2}}, {"schedule": {"name": "fedavg"}}], ids=str
)
def test_metrics_are_those_of_the_saved_model(metrics, changes, tmp_path):
    run, model, (x, y) = train(tmp_path / "run", metrics, **changes), user.classifier(), user.points().tensors
    model.load_state_dict(run.parameters)
    error = user.error(model(x), y).item()
    assert run.summary["final_val_accuracy"] == run.steps["val_accuracy"].iloc[-1] == pytest.approx(1 - error)
    assert run.summary.get("final_val_error") == (metrics and error)


@pytest.mark.slow
def test_embeddings_have_no_accuracy():
    assert build(workload(loss=user.contrastive_loss)).metrics == ("loss",)


@pytest.mark.parametrize(("name", "relation"), [("accuracy", "="), ("error", "="), ("error", "<=")])
def test_report_times_the_first_step_that_reaches_a_metric(run, name, relation):
    best = run.steps.iloc[run.steps["val_accuracy"].argmax()]
    comparison = compare(run.folders, f"{name}{relation}{best[f'val_{name}']}")
    [times] = comparison.log_times.values()
    assert best["step"] > 1
    assert np.exp(times[0]) == pytest.approx([best["simulated_seconds"]])
    assert f"validation {name} 0." in state_conclusion(comparison)


@pytest.mark.slow
@pytest.mark.parametrize("target", ["f1=0.5", "accuracy=high", "accuracy"])
def test_unknown_target_is_rejected(run, target):
    with pytest.raises(InputError, match=f"--target: got {target}"):
        compare(run.folders, target)


def test_unicode_forms_are_one_label():
    groups = encode_groups("source", ["Caf\u00e9", "Wiki", "Cafe\u0301"])
    assert (groups.names, groups.codes.tolist()) == (["Caf\u00e9", "Wiki"], [0, 1, 0])


@pytest.mark.parametrize("splits", [[""], ["train", "val"]])
def test_image_folder_labels_images_by_their_subfolder(splits, tmp_path):
    for split in splits:
        for name, label in {"caf\u00e9": 0, "cafe\u0301": 0, "dog": 1, "train": 2}.items():
            (folder := tmp_path / split / name).mkdir(parents=True, exist_ok=True)
            (folder / "notes.txt").touch()
            for i in range(5):
                Image.new("L", (3 + i, 4), label).save(folder / f"{i}.PNG")
    task = build(workload(dataset=tmp_path, validation=None, image_size=2))
    assert (task.metrics, task.examples) == (("loss", "accuracy"), 20 if "val" in splits else 18)
    for images, labels in (task.batch(0, 1), task.validation[0][1], build(Digits(images=str(tmp_path))).batch(0, 1)):
        assert (255 * images.flatten(1).mean(1)).round().tolist() == labels.tolist()
    with pytest.raises(InputError, match=r"workload\.image_size"):
        build(workload(dataset=tmp_path))
