"""No message puts a count that can be 1 before a fixed plural, as in "1 replies"."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
NOUNS = (
    "sites|owners|replies|runs|rounds|rows|columns|files|examples|images|hosts|days|times|attempts|requests|errors|"
    "messages|updates|objects|records|models|users|projects|studies|tags|labels|warnings|reasons|problems|checks|"
    "people|groups|values|fields|folders|weights|partitions|clients|trainings|epochs|tokens|releases|datasets"
)
PLURAL = re.compile(rf" (?:more |other |needed )?(?:{NOUNS})(?![\w/.]\w|/)\b")
EXEMPT_BEFORE = re.compile(r"\bof $")
"""In "1 of 4 sites" the noun follows the total."""

ALLOWED = {
    "edge/owner/datasets/__init__.py: len(declared) datasets",
    "edge/reports/report_sections.html: overview.studies | length - 1 studies",
    "edge/fleet/bundle.py: len(manifests) images",
    "edge/fleet/facts/release.py: ctr images",
    "edge/fleet/operations/system_images.py: MICROK8S.ctr images",
    "edge/fleet/operations/images.py: ctr images",
    "edge/link/outbox.py: failures attempts",
    "edge/link/show.py: crash.count times",
    "edge/personal_models.py: len(found) runs",
    "edge/runner/state/app_state.py: RETAINED_S // 86400 days",
    "edge/runner/executors/pods/executor.py: attempt + 1 times",
    "edge/serving/health.py: window.percent() errors",
    "fl/aggregation/data_checks.py: len(sites) - 3 more sites",
    "fl/aggregation/waiting/site_waits.py: needed sites",
    "fl/aggregation/plain.py: reply.num_examples examples",
    "fl/aggregation/waiting/suspension.py: len(pending) sites",
    "fl/commands/privacy.py: sites sites",
    "fl/projects/uploads.py: len(files) files",
    "fl/policy/data.py: self.min_rows rows",
    "fl/data/holdout.py: len(self.values) values",
    "fl/data/partitioning.py: len(classes) labels",
    "fl/data/partitioning.py: sites sites",
    "fl/data/tables/batches.py: names.count(twice) columns",
    "fl/data/tables/header.py: len(found) columns",
    "fl/data/tables/header.py: number columns",
    "fl/flower/apps/confinement/confined.py: self._limits.files files",
    "fl/flower/apps/run.py: min(outdated) runs",
    "fl/flower/grid/capacity.py: files files",
    "fl/privacy/quantisation.py: sites sites",
    "fl/queries/distribution.py: self.count values",
    "fl/report/advice.py: len(killed) times",
    "fl/report/parts.html: strip_width rounds",
    "fl/report/render/timeline.py: len(entry.attempts) attempts",
    "fl/runfile/sections.py: len(self.models) models",
    "fl/secagg/aggregator.py: len(sites) sites",
    "fl/secagg/attempt.py: update.num_examples examples",
    "fl/secagg/encoding.py: count fields",
    "fl/secagg/messages.py: len(types) fields",
    "fl/secagg/profiles.py: n_max sites",
    "fl/secagg/quantise.py: count sites",
    "fl/secagg/receipt.py: len(self.survivors) sites",
    "fl/secagg/receipt.py: limits.n sites",
    "fl/secagg/sidevector.py: count sites",
    "fl/strategies/averaging.py: len(updates) sites",
    "fl/strategies/blockwise.py: needed updates",
    "fl/system/processes/supervision.py: len(child.deaths) times",
    "fl/tasks/data/units.py: part rows",
    "fl/worker/privacy.py: terms.turns partitions",
    "fl/workflows/training.py: reply.num_examples examples",
    "server/actions/run_tags.py: len(valid) tags",
    "server/actions/sites.py: len(merged) labels",
    "server/commands/federation.py: sites values",
    "server/commands/run/first_round.py: needed sites",
    "server/commands/sites.py: site requests",
    "server/flower/fab.py: len(members) files",
    "server/gateway/routing/router.py: message.deliveries times",
    "server/local/shards.py: len(directories) sites",
    "server/scheduler/loop.py: crashes times",
    "server/views/site/condition.py: crash.count times",
    "server/views/site/condition.py: failures.count times",
    "server/views/run/run_list.py: len(self.tags) tags",
    "server/web/templates/flower_login.html: days days",
    "simulations/engine/executors.py: plan.width sites",
    "simulations/engine/flower/run.py: required clients",
    "simulations/engine/vectorised/executor.py: self.width sites",
    "simulations/report/page.py: rounds / wall_s rounds",
    "fl/runfile/population.py: len(self.names) sites",
    "fl/runfile/population.py: number sites",
    "simulations/world/replay.py: count sites",
}
"""The places where the count is never 1, or only with unrealistic input, and those where the word is no plural."""


def in_python(path):
    """Yield the line, the expression and the noun of each f-string field that is followed by a plural."""
    text = path.read_text()
    if not re.search(rf"\}}{PLURAL.pattern}", text):
        return
    for node in ast.walk(ast.parse(text)):
        values = [ast.Constant(""), *node.values] if isinstance(node, ast.JoinedStr) else []
        for before, field, after in zip(values, values[1:], values[2:], strict=False):
            if not (isinstance(field, ast.FormattedValue) and isinstance(after, ast.Constant)):
                continue
            expression, noun = ast.unparse(field.value), PLURAL.match(after.value)
            is_constant = re.fullmatch(r"(\w+\.)*[A-Z_]{3,}", expression)
            is_fraction = field.format_spec and re.search(r"\.[1-9]f", ast.unparse(field.format_spec))
            if noun and not (is_constant or is_fraction or EXEMPT_BEFORE.search(str(getattr(before, "value", "")))):
                yield node.lineno, expression, noun[0].strip()


def in_template(path):
    for number, line in enumerate(path.read_text().splitlines(), 1):
        for found in re.finditer(rf"(?<! of )\{{\{{ ([^{{}}]*) \}}\}}({PLURAL.pattern})", line):
            yield number, found[1], found[2].strip()


def fixed_plurals():
    for package in ("fl", "server", "edge", "simulations"):
        for pattern, find in (("*.py", in_python), ("*.html", in_template)):
            for path in sorted((ROOT / package).rglob(pattern)):
                for line, expression, noun in find(path):
                    yield f"{path.relative_to(ROOT)}: {expression} {noun}", line


def test_no_count_is_followed_by_a_fixed_plural():
    found = [f"{place}, line {line}" for place, line in fixed_plurals() if place not in ALLOWED]
    assert not found, "use fl.system.text.counted, or add the place to ALLOWED"


def test_the_check_finds_a_fixed_plural(tmp_path):
    (path := tmp_path / "a.py").write_text('f"{n} replies, {n} more runs, {a} of {b} sites, {MAX_SITES} sites"')
    assert [noun for _, _, noun in in_python(path)] == ["replies", "more runs"]
