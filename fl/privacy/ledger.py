"""A site's privacy ledger: the durable record of spent privacy budget, and the enforcement of the owner's limit.

``fl.worker`` charges the ledger before each private answer is sent. A charge is never refunded, because others can
unmask a vector once it has been sent. Each line is synced before its answer is released, and is hash-chained to the
previous line. After a crash at any point there are therefore at least as many charges as answers.

Files in the site's state directory::

    privacy.jsonl              the common budget: one line per charge, new data set, kind of unprotected work, and
                               recovery from a rollback
    privacy.head               number and checksum of the last line, to detect truncation
    privacy.NAME.jsonl, .head  the same for the budget of the population NAME
    .privacy*.checkpoint       a long ledger's totals, so that a task need not replay it; see ``checkpoints``
    privacy*.base              only in a task pod: the totals of the lines that stay at the site; see ``excerpts``
    privacy.lock               held briefly while a ledger is read or written
    privacy-answers/           the last unmasked answer of each recent run, unless the ledger has an ``AnswerCache``

A ledger cannot detect that it was replaced with an older copy together with its head.
``edge.owner.egress.ledger_guard`` detects that, by comparing it with the egress log and with the centre's count of
charges.

Costs add up as ρ over rounds, runs and privacy units; see ``fl.privacy.cost``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import fcntl
import hashlib
import json
import operator
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

from fl.errors import ConfigError, RefusedError
from fl.privacy import checkpoints
from fl.privacy.cost import epsilon_of
from fl.system.files import sync_directory, write_atomic
from fl.system.files.file_errors import writing
from fl.system.files.hash_chain import decode_line, encode_line
from fl.system.handles import write_all

FILE, HEAD, LOCK, ANSWERS = "privacy.jsonl", "privacy.head", "privacy.lock", "privacy-answers"

FORMAT = 1
"""Written on every line, because processes of different releases may append to one file. A line without it has format
1. A later format must keep the hash chain, so that this release can distinguish a newer ledger from a damaged one."""

MAX_STORED_ANSWERS = 8
"""How many recent runs have their last answer stored. Any other run that repeats a request is charged again."""

DAMAGED_MESSAGE = "this site's privacy ledger is missing or damaged, so the site refuses private runs"

LOST_ENTRIES = "lost entries"
"""Takes the place of a run's id for the spending that was added after a rollback."""

_FILE_NAME = re.compile(r"privacy(?:\.([a-z0-9][a-z0-9_-]{0,62}))?\.(jsonl|head)")


class BudgetSpentError(RefusedError):
    """The request would exceed the owner's privacy budget or the run's."""


class NewerLedgerError(RefusedError):
    """A later release wrote to the ledger, so this one might count the spent budget wrongly."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Charge:
    """The privacy cost of one answer, and the request that it answers."""

    run: str
    """The run's id."""

    round: int
    """The round, from 1."""

    attempt: int = 1
    """The attempt within the round, from 1."""

    rho: float
    """ρ of this answer: ``Cost.each``."""

    answers: int
    """Maximum number of answers of the run (``Cost.answers``), so the whole run costs ``answers * rho``."""

    protects: str = "record"
    """The privacy unit: ``record``, ``patient`` or ``site``."""

    terms: str
    """Digest of the run's privacy terms, which must not change during a run."""

    question: str
    """Digest of everything that the answer depends on: request, model and terms."""

    turn: int = 0
    """The partition of the site's records that the answer uses, if ``privacy.rounds_each`` partitions them."""

    division: str = ""
    """Digest of that partitioning, which must not change during a run; empty until it is known."""

    def __post_init__(self) -> None:
        if not (0 < self.rho < float("inf") and self.answers >= 1):
            raise ValueError(f"invalid charge: {self.answers} answers with rho {self.rho}")


@dataclasses.dataclass(slots=True)
class RunSpending:
    """The budget that one run has spent so far."""

    run: str
    terms: str
    protects: str
    answers: int = 0
    """Number of answers charged."""

    rho: float = 0.0
    """Their total cost for the record that contributed to the most answers."""

    first: str = ""
    """Time of the first charge, ISO 8601 in UTC."""

    last: str = ""
    """Time of the last charge."""

    turns: dict[int, int] = dataclasses.field(default_factory=dict)
    """Number of answers charged per partition of the records."""

    division: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class UnprotectedWork:
    """The first time that a kind of result left the site without differential privacy."""

    reason: str
    run: str
    time: str


@dataclasses.dataclass(slots=True)
class LedgerState:
    """The state obtained by replaying the ledger file."""

    data: str = ""
    """The name of the current data set; empty before the first charge."""

    runs: dict[str, RunSpending] = dataclasses.field(default_factory=dict)
    """Spending on this data set by run id, in the order of the first charge."""

    questions: dict[str, str] = dataclasses.field(default_factory=dict)
    """Digest of the last charged request, by run id."""

    given: dict[str, str] = dataclasses.field(default_factory=dict)
    """Digest of the answer to that request, if the ledger recorded one."""

    names: tuple[str, ...] = ()
    """The names of all data sets, including the current one."""

    unprotected: list[UnprotectedWork] = dataclasses.field(default_factory=list)
    """Work on this data set without differential privacy. If there is any, no bound on ε holds."""

    began: str = ""
    """When the owner began this data set; empty if it is the site's first."""

    lines: int = 0
    check: str = ""
    whole_bytes: int = 0
    """Offset of the end of the last complete line."""

    @property
    def rho(self) -> float:
        """The total record-level cost of all runs on this data set."""
        return self.rho_of("record")

    def rho_of(self, unit: str) -> float:
        """Return the total cost per ``unit``. A run that protected a smaller unit counts at the cost it was charged."""
        return sum(run.rho * unit_cost_factor(run.protects, unit) for run in self.runs.values())


def unit_cost_factor(protects: str, unit: str) -> int:
    """Return the factor on a run's ρ if the run protects ``protects`` and the owner's budget is per ``unit``.

    Removing a site changes its update to 0, a distance of 1. Removing one record may reverse the update, a distance of
    2, which costs four times as much. A patient's records are clipped individually, so a subset of them never changes
    the sum more than all of them.
    """
    return 4 if protects == "site" and unit != "site" else 1


def ledger_path(directory: Path, budget: str = "") -> Path:
    """Return the file of a budget's ledger; an empty name is the site's common budget.

    Raises:
        ConfigError: If the name is invalid.
    """
    name = f"privacy.{budget}.jsonl" if budget else FILE
    if not is_ledger_file(name):
        raise ConfigError(
            f"the population {budget[:80]!r} must be 1 to 63 lower-case letters, digits, - or _", code="invalid_name"
        )
    return directory / name


def is_ledger_file(name: str) -> bool:
    """Whether a file name is that of a ledger (``.jsonl``) or of its head (``.head``)."""
    return _FILE_NAME.fullmatch(name) is not None


def ledger_paths(directory: Path) -> dict[str, Path]:
    """Return the ledger of each budget that has a ledger or a head in a directory, sorted by budget."""
    found = (_FILE_NAME.fullmatch(path.name) for path in directory.glob("privacy.*"))
    return {budget: ledger_path(directory, budget) for budget in sorted({name[1] or "" for name in found if name})}


def note_unprotected(directory: Path, budget: str, run: str, reason: str) -> None:
    """Record work without differential privacy in a budget's ledger; see ``Ledger.note_unprotected``."""
    Ledger(ledger_path(directory, budget)).note_unprotected(run, reason)


def answer_path(ledger: Path, run: str) -> Path:
    """Return the file in which a ledger without an ``AnswerCache`` stores a run's last answer."""
    return ledger.with_name(ANSWERS) / (_answer_prefix(ledger) + _digest(run.encode()))[:32]


class AnswerCache(Protocol):
    """Durable storage for the last answer of each run. The ledger verifies what it reads."""

    def read(self, run: str) -> bytes | None: ...
    def write(self, run: str, content: bytes) -> None: ...


class Ledger:
    """A site's privacy ledger. Any number of processes may use the same file.

    Args:
        path: The ledger's file; see ``ledger_path``.
        epsilon: The owner's total budget over all runs; ``None`` for no limit.
        delta: The δ of that budget.
        unit: The privacy unit of that budget: ``record``, ``patient`` or ``site``.

    Attributes:
        answer_cache: Where unmasked answers are stored. A deployed site sets it to its state store.

    Guarantees:
        When ``charge`` returns, the charge is on disk. The charges for one data set never exceed ``epsilon`` at
        ``delta`` in total, even with concurrent callers.
    """

    def __init__(self, path: Path, *, epsilon: float | None = None, delta: float = 1e-5, unit: str = "record") -> None:
        self.path, self._unit = path, unit
        self._epsilon, self._delta = epsilon, delta
        self._head = path.with_suffix(".head")
        self._base = path.with_suffix(".base")
        self._answers = path.with_name(ANSWERS)
        self.answer_cache: AnswerCache | None = None
        self._parsed: tuple[bytes, LedgerState] | None = None

    def read(self) -> LedgerState:
        """Return the spending so far, after verifying every line.

        Raises:
            RefusedError: If the ledger is damaged, or missing although this site has spent budget before.
        """
        if not self.path.parent.is_dir():
            return LedgerState()
        with self._locked():
            return self._verify()

    def totals(self) -> LedgerState:
        """As ``read``, but from the checkpoint, because a replay would keep a round waiting for the lock."""
        if not self.path.parent.is_dir():
            return LedgerState()
        with self._locked():
            return self._read()

    def epsilon_spent(self) -> float:
        """Return the ε of all charges for the current data set, at the δ and for the unit of the owner's budget.

        Raises:
            RefusedError: As ``read``.
        """
        return epsilon_of(self.totals().rho_of(self._unit), self._delta)

    def stored_answer(self, payment: Charge) -> bytes | None:
        """Return the stored answer to an already charged request, which can be resent for free, or ``None``.

        Raises:
            RefusedError: As ``read``.
        """
        with self._locked():
            return self._stored_answer(self._read(), payment)

    def check(self, payment: Charge) -> None:
        """Raise what ``charge`` would raise, so that the site can refuse before it computes anything.

        Raises:
            BudgetSpentError: If the budget cannot cover the whole run (first answer) or this answer (later ones).
            RefusedError: If the run's terms have changed, it has used all its answers, or the ledger is damaged.
        """
        with self._locked():
            self.check_against(self._read(), payment)

    def charge(self, payment: Charge, answer: bytes | None = None) -> bytes | None:
        """Charge an answer to the budget. Call this after adding noise and before sending anything.

        Args:
            payment: The cost.
            answer: An unmasked answer, which is stored so that a repeated request gets the same bytes. ``None`` for a
                masked vector, because each attempt has fresh noise and is charged separately.

        Returns:
            The bytes to send: ``answer``, or the stored answer if the same request was charged in the meantime.

        Raises:
            BudgetSpentError: As ``check``; nothing may be sent.
            RefusedError: As ``check``.
            StorageError: If writing fails; nothing was charged, and nothing may be sent.
        """
        with self._locked():
            state = self._read()
            if answer is not None and (stored := self._stored_answer(state, payment)) is not None:
                return stored
            self.check_against(state, payment)
            if answer is not None:
                self._store_answer(state, payment, answer)
            fields = dataclasses.asdict(payment)
            del fields["answers"]
            if not payment.division:
                del fields["turn"], fields["division"]
            if answer is not None:  # so that another noise sample, after a crash or from a second pod, is not free
                fields["given"] = _digest(answer)
            self._append(state, {"data": state.data or str(_now().year), **fields})
            return answer

    def note_unprotected(self, run: str, reason: str) -> None:
        """Record that a result leaves the site without differential privacy. Call this before sending it.

        Only the first use of each ``reason`` is recorded for a data set, so the ledger does not grow with such work.
        The line has no cost, so it adds nothing to ε. A damaged or newer ledger is left unchanged: it supports no
        bound anyway, and must not block work that does not depend on it.

        Raises:
            StorageError: If writing fails; nothing may be sent.
        """
        with self._locked(), contextlib.suppress(RefusedError):
            state = self._read()
            if all(work.reason != reason for work in state.unprotected):
                self._append(state, {"data": state.data, "unprotected": reason, "run": run})

    def recover(self, rho: float, because: str) -> float:
        """After a rollback, raise the total cost to ``rho``, even beyond the budget, and return the added cost.

        Raises:
            ConfigError: If the reason is empty.
            NewerLedgerError: If the ledger has a newer format; it is left as it is.
            StorageError: If writing fails.
        """
        if not because.strip():
            raise ConfigError(
                "recovering a ledger needs a reason",
                hint="fl site privacy recover --reason TEXT",
                code="reason_missing",
            )
        with self._locked():
            state = self._read_or_set_aside()
            added = max(0.0, rho - state.rho_of(self._unit))
            if added:
                charge = {"run": LOST_ENTRIES, "rho": added, "protects": self._unit, "terms": "", "question": ""}
                self._append(state, {"data": state.data or str(_now().year), **charge, "explanation": because})
            return added

    def begin(self, data: str, because: str) -> None:
        """Start a fresh budget for a new data set. Earlier charges stay in the file.

        A damaged file is renamed with a timestamp.

        Args:
            data: The name of the data set, such as a year.
            because: The owner's reason why earlier charges do not apply to it.

        Raises:
            ConfigError: If the name was used before, or the name or the reason is empty.
            NewerLedgerError: If the ledger has a newer format; it is left as it is.
            StorageError: If writing fails.
        """
        if not (data.strip() and because.strip()):
            raise ConfigError(
                "new data needs a name and a reason",
                hint="fl site privacy new NAME --reason TEXT",
                code="reason_missing",
            )
        with self._locked():
            state = self._read_or_set_aside()
            if data in state.names:
                raise ConfigError(
                    f"the ledger already has a data set {data!r}", hint="choose another name", code="duplicate"
                )
            self._append(state, {"data": data, "because": because})

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the ledger's exclusive lock."""
        with writing(self.path):
            descriptor = os.open(self.path.with_name(LOCK), os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def _read(self) -> LedgerState:
        """Return the state, without a replay if the ledger has not changed since its checkpoint."""
        version = checkpoints.fingerprint(self.path)
        if self._parsed and self._parsed[0] == version:  # a request reads the ledger several times
            return self._parsed[1]
        if saved := checkpoints.load(self.path, version):
            state = self._decode(saved)
            self._parsed = version, state
        else:
            state = self._replay()
            self._cache(version, state)
        return state

    def _cache(self, version: bytes, state: LedgerState) -> None:
        self._parsed = version, state
        if state.whole_bytes > checkpoints.TAIL_BYTES:
            checkpoints.save(self.path, version, self._encode(state))

    def _verify(self) -> LedgerState:
        """Replay the ledger, and discard a checkpoint that disagrees with it."""
        self._parsed = None
        try:
            state = self._replay()
        except RefusedError:
            checkpoints.discard(self.path)
            raise
        saved = checkpoints.load(self.path, checkpoints.fingerprint(self.path))
        if saved and saved != self._encode(state):
            checkpoints.discard(self.path)
        return state

    def _replay(self) -> LedgerState:
        content = self.path.read_bytes() if self.path.exists() else b""
        head = self._head.read_text(encoding="ascii", errors="replace").split() if self._head.exists() else ["0", ""]
        state = self._decode(self._base.read_bytes()) if self._base.exists() else LedgerState()
        num_lines = state.lines + content.count(b"\n")
        checksums = self._apply(state, content)
        # Only the last line can be incomplete, and its answer was never sent. The head is written after each line.
        is_intact = state.lines >= num_lines - 1 and len(head) in (1, 2) and head[0].isdecimal()
        if not is_intact or checksums.get(int(head[0])) != "".join(head[1:]):
            raise RefusedError(
                DAMAGED_MESSAGE,
                hint="restore it from a backup, or: fl site privacy new NAME --reason TEXT",
                code="ledger_damaged",
            )
        return state

    def _apply(self, state: LedgerState, content: bytes) -> dict[int, str]:
        """Apply lines for as long as they continue the state's hash chain, and return the checksums by line number."""
        checksums = {state.lines: state.check}
        *lines, _torn = content.split(b"\n")
        for line in lines:
            fields = decode_line(line, state.lines, state.check)
            if fields is None:
                break
            if (line_format := fields.get("format", 1)) > FORMAT:
                raise NewerLedgerError(
                    f"line {state.lines + 1} of {self.path.name} has format {line_format}, "
                    f"but this release reads up to {FORMAT}",
                    hint="upgrade fedfleet at the site and in its task pods",
                )
            state.lines += 1
            state.whole_bytes += len(line) + 1
            checksums[state.lines] = state.check = fields["check"]
            _apply_line(state, fields)
        return checksums

    @staticmethod
    def _encode(state: LedgerState) -> bytes:
        """Encode a state for a checkpoint or a pod. A change needs a new version of both."""
        values = {field.name: getattr(state, field.name) for field in dataclasses.fields(state)}
        row_of = operator.attrgetter(*(field.name for field in dataclasses.fields(RunSpending)))
        values["runs"] = [row_of(run) for run in state.runs.values()]
        values["unprotected"] = [dataclasses.astuple(work) for work in state.unprotected]
        return json.dumps(values, separators=(",", ":")).encode()

    @staticmethod
    def _decode(content: bytes) -> LedgerState:
        values = json.loads(content)
        values["runs"] = {row[0]: RunSpending(*row) for row in values["runs"]}
        for run in values["runs"].values():
            run.turns = {int(turn): count for turn, count in run.turns.items()}
        values["unprotected"] = [UnprotectedWork(*row) for row in values["unprotected"]]
        values["names"] = tuple(values["names"])
        return LedgerState(**values)

    def _read_or_set_aside(self) -> LedgerState:
        """Read the ledger; replace a damaged one with an empty one, and keep it under a name with a timestamp."""
        try:
            return self._verify()
        except NewerLedgerError:
            raise
        except RefusedError:
            if self.path.exists():
                stem, _, suffixes = self.path.name.partition(".")
                self.path.rename(self.path.with_name(f"{stem}-{_now():%Y%m%d-%H%M%S-%f}.{suffixes}"))
            write_atomic(self.path, b"", mode=0o600)
            self._head.unlink(missing_ok=True)
            return LedgerState()

    def check_against(self, state: LedgerState, charge: Charge) -> None:
        spending = state.runs.get(charge.run)
        if spending and spending.terms != charge.terms:
            raise RefusedError(
                f"the [privacy] settings of run {charge.run} have changed",
                hint="start a new run to change them",
                code="privacy_changed",
            )
        if spending and charge.division not in ("", spending.division):
            raise RefusedError(
                f"this site's records or key have changed since run {charge.run} partitioned the records",
                hint="start a new run",
                code="records_changed",
            )
        charged = spending.turns.get(charge.turn, 0) if spending else 0
        if charged >= charge.answers:
            raise BudgetSpentError(
                f"run {charge.run} has used all {charged} answers that its [privacy] allows",
                hint="raise privacy.spare_rounds in the next run",
                code="answers_spent",
            )
        if self._epsilon is None:
            return
        new_answers = int(charged == max(spending.turns.values())) if spending else charge.answers
        spent = state.rho_of(self._unit)
        requested_rho = charge.rho * new_answers * unit_cost_factor(charge.protects, self._unit)
        if (epsilon_after := epsilon_of(spent + requested_rho, self._delta)) > self._epsilon * (1 + 1e-9):
            what = "another answer" if spending else "this run"
            raise BudgetSpentError(
                f"privacy.epsilon = {self._epsilon:g}, of which {epsilon_of(spent, self._delta):.2f} is spent; "
                f"{what} would raise that to {epsilon_after:.2f}",
                hint="ask the site's owner, or lower privacy.epsilon",
                key="privacy.epsilon",
            )

    def _append(self, state: LedgerState, fields: dict[str, Any]) -> None:
        line, _ = encode_line(
            {"seq": state.lines, "format": FORMAT, "time": _now().isoformat(timespec="seconds"), **fields}, state.check
        )
        self._write(state, line)

    def _write(self, state: LedgerState, line: bytes) -> None:
        """Append a line durably, and apply it to the state."""
        self._parsed = None
        with writing(self.path):
            is_new = not self.path.exists()
            descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.ftruncate(descriptor, state.whole_bytes)  # drop a line left incomplete by a crash
                os.lseek(descriptor, 0, os.SEEK_END)
                write_all(descriptor, line)
            except OSError:
                os.ftruncate(descriptor, state.whole_bytes)
                raise
            finally:
                os.close(descriptor)
            if is_new:
                sync_directory(self.path.parent)
        self._apply(state, line)
        write_atomic(self._head, f"{state.lines} {state.check}", mode=0o600)
        self._cache(checkpoints.fingerprint(self.path), state)

    def _store_answer(self, state: LedgerState, charge: Charge, answer: bytes) -> None:
        """Store an answer before it is charged. It is ignored unless the charge follows."""
        content = f"{charge.question} {hashlib.sha256(answer).hexdigest()}\n".encode() + answer
        if self.answer_cache:
            self.answer_cache.write(charge.run, content)
            return
        runs = [run for run in state.runs if run != charge.run][1 - MAX_STORED_ANSWERS :]
        retained_paths = {answer_path(self.path, run) for run in [*runs, charge.run]}
        # All budgets share the directory.
        own = _answer_prefix(self.path)
        named = tuple(filter(None, map(_answer_prefix, ledger_paths(self.path.parent).values())))
        with writing(self._answers):
            self._answers.mkdir(mode=0o700, exist_ok=True)
            for path in self._answers.iterdir():
                is_own = path.name.startswith(own) if own else not path.name.startswith(named)
                if is_own and path not in retained_paths:
                    path.unlink()
        write_atomic(answer_path(self.path, charge.run), content, mode=0o600)

    def _stored_answer(self, state: LedgerState, charge: Charge) -> bytes | None:
        if state.questions.get(charge.run) != charge.question:
            return None
        if self.answer_cache:
            content = self.answer_cache.read(charge.run)
        else:
            content = path.read_bytes() if (path := answer_path(self.path, charge.run)).exists() else None
        head, _, answer = (content or b"").partition(b"\n")
        is_intact = head.decode("ascii", "replace") == f"{charge.question} {hashlib.sha256(answer).hexdigest()}"
        return answer if is_intact and state.given[charge.run] in ("", _digest(answer)) else None


def _answer_prefix(path: Path) -> str:
    """The start of the names of a ledger's stored answers; empty for the common budget."""
    return "" if path.name == FILE else _digest(path.name.encode())[:8]


def _apply_line(state: LedgerState, fields: dict[str, Any]) -> None:
    """Apply one ledger line to the state."""
    if fields["data"] not in state.names:
        state.names = (*state.names, fields["data"])
        state.data, state.runs, state.questions = fields["data"], {}, {}
        state.given = {}
    if "because" in fields:
        state.began, state.unprotected = fields["time"], []
    if "unprotected" in fields:
        state.unprotected.append(UnprotectedWork(fields["unprotected"], fields["run"], fields["time"]))
    if "rho" not in fields:
        return
    run = state.runs.setdefault(
        fields["run"], RunSpending(fields["run"], fields["terms"], fields["protects"], first=fields["time"])
    )
    turn = int(fields.get("turn", 0))
    charged = run.turns.get(turn, 0)
    if charged == max(run.turns.values(), default=0):
        run.rho += fields["rho"]
    run.turns[turn], run.division = charged + 1, fields.get("division", "")
    run.answers, run.last = run.answers + 1, fields["time"]
    state.given[fields["run"]] = fields.get("given", "")
    state.questions[fields["run"]] = fields["question"]


def _digest(answer: bytes) -> str:
    return hashlib.sha256(answer).hexdigest()[:32]


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)
