"""A new key fails here until someone has decided whether it selects or recodes rows."""

import dataclasses
import typing

import pytest

from fl.policy.row_selections import NEUTRAL, SELECTING
from fl.runfile import RunConfig
from fl.tasks import registry

pytestmark = pytest.mark.guarantee

# These keys compare no value with records, or act through [task], as those of [data] do. All of [holdout] selects,
# and a final or external test reaches a site as such a holdout.
NEUTRAL_TABLES = {
    "code": "files network requirements work_directory",
    "labels": "title analyses columns units levels terms",
    "run": "name rounds seed initial_model send_frozen send_base dataset purpose site_state keep_loaded trial",
    "training": "epochs batch_size learning_rate own_rate momentum weight_decay optimiser device precision cpu_threads"
    " proximal_mu max_batches schedule warmup_rounds final_learning_rate decay_factor "
    "decay_rounds max_gradient_norm class_weights metrics personalisation",
    "personalisation": "method local_layers ditto_lambda epochs learning_rate",
    "round": "cohort min_online over_selection quorum linger_s deadline_s deadline_min_s deadline_max_s "
    "deadline_grows deadline_factor attempts wait_s owner_wait_s outage_wait_s rejoin_s "
    "open_for_s work count_late encoding sites",
    "evaluation": "sites_every cohort centre_every metrics best_by directions split assume_pretrained "
    "intervals patience final_test threshold_for external_sites group_name",
    "baseline": "rounds epochs batch_size learning_rate weight_decay",
    "secagg": "profile suite clip clip_grows l2_clip weight_cap count_rows metrics only_listed max_dropout_fraction "
    "stage_deadline_s",
    "privacy": "epsilon delta protects mode clip max_dropouts spare_rounds metric_limits rounds_each question_epsilon "
    "sets_may_overlap",
    "journal": "keep_updates keep_models keep_best",
    "data": "scale categories classes min_count cohort training_only optional",
    "analysis": "confidence min_cell quorum",
    "measure": "question models metrics cohort quorum model_options wait_for_sites counts count_sites selected_sites "
    "on",
}


def keys_of(classes):
    return {field.name for cls in filter(dataclasses.is_dataclass, classes) for field in dataclasses.fields(cls)}


def test_every_key_of_a_built_in_task_is_classified_once():
    classified = [*SELECTING, *" ".join(NEUTRAL.values()).split()]
    assert sorted(classified) == sorted(keys_of(map(registry.import_class, registry.BUILT_IN.values())))


def test_every_other_key_of_a_run_file_is_classified():
    tables = {name: keys_of((hint, *typing.get_args(hint))) for name, hint in typing.get_type_hints(RunConfig).items()}
    del tables["holdout"]
    expected = {name: set(keys.split()) for name, keys in NEUTRAL_TABLES.items()}
    assert {name: keys for name, keys in tables.items() if keys} == expected
