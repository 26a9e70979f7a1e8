"""Splits a statement into its clauses. An unrecognized statement is refused with a reason before it runs."""

from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache
from string import ascii_lowercase, ascii_uppercase
from typing import NamedTuple

from quorate.errors import BadRequest
from quorate.transactions.application.at.rows import UNLIMITED
from quorate.transactions.application.at.sql import MARKER
from quorate.transactions.application.at.syntax.statement import (
    Assignment,
    Insert,
    Kind,
    LockingRead,
    Modification,
    OnConflict,
    Savepoint,
    Source,
    Statement,
)
from quorate.transactions.application.at.syntax.tokens import ParameterKey, Token, Tokens, Unsupported, tokenize

ON_DUPLICATE_WORD_COUNT = 4
"""The number of words in ON DUPLICATE KEY UPDATE."""
CACHED_MAX = 2_000
"""The maximum number of statements whose analysis is cached."""
TEXT_LENGTH_MAX = 100_000
"""The maximum length of a statement whose analysis is cached."""
SHOWN_MAX = 200
"""The maximum number of characters of a statement that an error message shows."""

_READS = "SELECT", "VALUES", "TABLE", "("
_WRITES = "INSERT", "REPLACE", "UPDATE", "DELETE", "MERGE"
_MODIFIERS = "LOW_PRIORITY", "HIGH_PRIORITY", "IGNORE", "INTO", "OR", "ABORT"
_LOCKS = "FOR+UPDATE", "FOR+SHARE", "FOR+NO+KEY", "FOR+KEY+SHARE", "LOCK+IN+SHARE"
_AFTER_WHERE = "GROUP BY", "HAVING", "WINDOW", "ORDER BY", "LIMIT", "OFFSET", "FETCH", *_LOCKS
_JOINS = ",", "JOIN", "STRAIGHT_JOIN"
_NO_ALIAS = frozenset("ON USING LEFT RIGHT FULL INNER CROSS NATURAL USE FORCE IGNORE PARTITION INDEXED NOT TABLESAMPLE FOR".split())  # noqa: SIM905
_AGGREGATES = frozenset(
    "COUNT SUM MIN MAX AVG GROUP_CONCAT JSON_ARRAYAGG JSON_OBJECTAGG BIT_AND BIT_OR BIT_XOR STD STDDEV STDDEV_POP STDDEV_SAMP "  # noqa: SIM905
    "VARIANCE VAR_POP VAR_SAMP".split()
)
_NO_FUNCTIONS = "AND", "OR", "NOT", "IN", "ANY", "FROM", "WHERE", "ON", "COALESCE"
_TABLE_FREE = "CAST", "NOW", "CURRENT_TIMESTAMP", "UTC_TIMESTAMP", "GEN_RANDOM_UUID", "UUID", "NEXTVAL", "JSON"
"""The functions that ORMs put into the rows of an INSERT, none of which reads a table."""
_UNREPEATABLE = "SELECT", "TABLE", "CURRENT_TIMESTAMP", "CURRENT_DATE", "CURRENT_TIME", "LOCALTIMESTAMP", "LOCALTIME", "UTC_TIMESTAMP"
_FOLDED = str.maketrans(ascii_uppercase, ascii_lowercase)


class Analysis(NamedTuple):
    statement: Statement
    keys: tuple[ParameterKey, ...]
    """For each parameter marker, the index or name of the corresponding parameter that the application passed."""


def analyze(text: str, dialect: str, style: str = "", *, backslash_escapes: bool = True) -> Analysis:
    """Analyzes a statement. `dialect` is the name of the SQL dialect in sqlglot. Raises BadRequest if AT mode cannot undo the statement."""
    return (_cached if len(text) <= TEXT_LENGTH_MAX else _analyze)(text, dialect, style, backslash_escapes)


def _analyze(text: str, dialect: str, style: str, backslash_escapes: bool) -> Analysis:
    try:
        tokens, keys = tokenize(text, dialect, style, backslash_escapes=backslash_escapes)
        statements = [each for each in tokens.split(";") if each]
        if len(statements) != 1:
            raise Unsupported(f"it contains {len(statements)} statements; execute one at a time")
        return Analysis(Analyzer(dialect).statement(statements[0]), keys)
    except Unsupported as reason:
        shown = " ".join(text.split())
        raise BadRequest(
            f"AT mode cannot undo this statement, so it was not run: {reason}. The statement was: "
            f"{shown[:SHOWN_MAX]}{'...' * (len(shown) > SHOWN_MAX)}"
        ) from None


_cached = lru_cache(CACHED_MAX)(_analyze)


class Analyzer:
    """Analyzes the statements of one SQL dialect. Its methods raise Unsupported for a statement that AT mode cannot undo."""

    def __init__(self, dialect: str) -> None:
        self._dialect = dialect

    def statement(self, tokens: Tokens) -> Statement:
        for group in tokens.groups():
            if group.word(0) in _WRITES and len(group) > 2 and group[1].name:  # These words can also be the names of functions and columns.
                raise Unsupported(f"it has {group.word(0)} inside another statement")
        start = _verb_index(tokens)
        verb = tokens.word(start)
        if verb in ("INSERT", "REPLACE"):
            return self._insert(tokens, start)
        if verb in ("UPDATE", "DELETE"):
            return self._modification(tokens, start)
        if verb in _READS:
            return self._read(tokens, start)
        if verb in ("SAVEPOINT", "RELEASE") or (verb == "ROLLBACK" and tokens.has("TO")):
            kind = {"SAVEPOINT": Kind.SAVEPOINT, "RELEASE": Kind.RELEASE, "ROLLBACK": Kind.ROLLBACK_TO}[verb]
            name = self._name(tokens[-1])
            return Savepoint(kind=kind, name=name if self._dialect == "postgres" else name.lower())
        is_postgresql = self._dialect == "postgres"
        if verb in ("SET", "RESET"):
            if tokens.word(1) in ("STATEMENT", "PASSWORD", "DEFAULT") or any(token.name.lower() == "autocommit" for token in tokens):
                raise Unsupported("this form of SET can commit the transaction or write data")
            setting = tokens.part(1 + (tokens.word(1) in ("LOCAL", "SESSION")), tokens.find("=", "TO"))
            return Statement(
                kind=Kind.READ,
                may_change_settings=True,
                is_query=not is_postgresql,
                sets=("".join(each.name or each.text for each in setting),),
            )
        if verb in ("SHOW", "DESCRIBE", "DESC") or (verb == "LOCK" and is_postgresql):
            return Statement(kind=Kind.READ, is_query=False)
        if verb == "EXPLAIN" and not tokens.has(*_WRITES):
            return Statement(kind=Kind.READ, may_change_settings=True)
        raise Unsupported(f"{verb} is not supported")

    # Reads

    def _read(self, tokens: Tokens, start: int) -> Statement:
        if tokens.has("INTO"):
            raise Unsupported("SELECT INTO is not supported")
        if any(each.has(*_LOCKS) for each in (tokens, *tokens.groups())):
            return self._locking_read(tokens, start)
        calls = [
            (token.name.upper(), arguments)
            for level in (tokens, *tokens.groups())
            for index, token in enumerate(level)
            if (arguments := _group_at(level, index + 1)) is not None
        ]
        if self._dialect == "mysql" and any(name == "ROW_COUNT" for name, _ in calls):
            raise Unsupported("ROW_COUNT() would count the rows of AT mode's own statements; use the result's rowcount")
        sets = tuple(arguments[0].text.strip("'") for name, arguments in calls if name == "SET_CONFIG" and arguments)
        return Statement(kind=Kind.READ, may_change_settings=_calls_function(tokens), sets=sets)

    def _locking_read(self, tokens: Tokens, start: int) -> LockingRead:
        from_index = tokens.find("FROM", start=start)
        if from_index == len(tokens) or tokens.has("UNION", "INTERSECT", "EXCEPT"):
            raise Unsupported("FOR UPDATE and FOR SHARE are supported only in a single SELECT with a FROM clause")
        tail_index = tokens.find(*_AFTER_WHERE, start=from_index)
        where_index = min(tokens.find("WHERE", start=from_index), tail_index)
        tables, lock = tokens.part(from_index + 1, where_index), tokens.part(tokens.find(*_LOCKS))
        subqueries = [each.inner for each in (*tokens[:start], *tables) if each.inner is not None and each.inner.has(*_LOCKS)]
        if len(subqueries) < sum(group.has(*_LOCKS) for group in tokens.groups()):
            raise Unsupported("a subquery with FOR UPDATE or FOR SHARE is supported only in a FROM or WITH clause")
        named = {self._name(token) for token in lock.part(lock.find("OF") + 1)}
        sources = self._sources(tables, tokens.part(0, start)) if lock else []
        read = LockingRead(
            kind=Kind.LOCKING_READ,
            may_change_settings=_calls_function(tokens),
            head=tokens.part(0, from_index).text,
            tables=tables.text,
            where=tokens.part(where_index + 1, tail_index).text,
            tail=tokens.part(tail_index).text,
            sources=tuple(source for source in sources if not named or source.alias in named),
            waits=not lock.has("NOWAIT", "SKIP+LOCKED"),
            skips_locked=lock.has("SKIP+LOCKED"),
            probes=tuple(self._locking_read(each, _verb_index(each)) for each in subqueries),
        )
        columns = tokens.part(start, from_index)
        has_aggregate = any(each.has(*(f"{name}+(" for name in _AGGREGATES)) for each in (columns, *columns.groups()))
        # PostgreSQL rejects these clauses in a locking read.
        if self._dialect == "mysql" and (has_aggregate or tokens.has("GROUP BY", "SELECT+DISTINCT")):
            ungrouped = replace(read, head=f"{tokens.part(0, start).text} SELECT 1", tail=lock.text)
            return replace(read, sources=(), probes=(ungrouped,))
        return read

    # INSERT

    def _insert(self, tokens: Tokens, start: int) -> Insert:
        index = self._after_modifiers(tokens, start)
        target, index = self._source(tokens, index, needs_as=True)
        if target is None:
            raise Unsupported("it cannot be parsed, because it names no table")
        columns = None
        if (group := _group_at(tokens, index)) is not None and group.word(0) not in ("SELECT", "WITH", "("):
            columns, index = tuple(self._name(each[-1]) for each in group.split(",") if each), index + 1
        end = tokens.find("RETURNING", start=index)
        conflict_index = min(tokens.find("ON+CONFLICT", "ON+DUPLICATE+KEY", start=index), end)
        source, conflict = tokens.part(index, conflict_index), tokens.part(conflict_index, end)
        values: tuple[tuple[str, ...], ...] = ()
        only_row = ""
        if source.word(0) == "SET":
            given = self._assignments(source.part(1, source.find("AS")))
            columns, values = tuple(each.column for each in given), (tuple(each.value for each in given),)
        elif source.word(0) in ("VALUES", "VALUE"):
            rows = source.part(1, source.find("AS"))
            values = tuple(tuple(each.text for each in row.inner.split(",")) for row in rows if row.inner is not None)
            if len(rows) == 1 and 0 < len(MARKER.findall(rows.text)) == len(MARKER.findall(tokens.text)) and not _may_read(rows):
                only_row = rows.text
        assignments: list[Assignment] = []
        cut, tail_index = end, end
        if conflict.word(1) == "DUPLICATE":
            cut = tail_index = conflict_index + ON_DUPLICATE_WORD_COUNT
            assignments += self._assignments(tokens.part(cut, end))
        for clause in conflict.split("DO")[1:]:  # SQLite allows several ON CONFLICT clauses.
            if clause.word(0) == "UPDATE":
                assignments += self._assignments(clause.part(2, clause.find("WHERE", "ON+CONFLICT")))
                cut = min(tokens.find("WHERE", start=tokens.find("DO+UPDATE")), end)
                tail_index = cut + 1
        if tokens.word(start) == "REPLACE":
            on_conflict = OnConflict.REPLACE
        elif assignments:
            on_conflict = OnConflict.UPDATE
        else:
            on_conflict = OnConflict.IGNORE if conflict or tokens.part(start, index).has("IGNORE") else OnConflict.FAIL
        return Insert(
            kind=Kind.INSERT,
            text=tokens.text,
            assignments=tuple(assignments),
            returning=tokens.part(end + 1).text,
            target=target,
            columns=columns,
            values=values,
            row=only_row,
            query="" if values else source.text,
            on_conflict=on_conflict,
            head=tokens.part(0, cut).text,
            tail=tokens.part(tail_index, end).text,
        )

    # UPDATE and DELETE

    def _modification(self, tokens: Tokens, start: int) -> Modification:
        first = self._after_modifiers(tokens, start)
        tail_index = tokens.find("ORDER BY", "LIMIT", "RETURNING", start=first)
        where_index = min(tokens.find("WHERE", start=first), tail_index)
        body, tail = tokens.part(first, where_index), tokens.part(tail_index)
        order_index, returning_index = tail.find("ORDER BY", "LIMIT"), tail.find("RETURNING")
        order = tail.part(order_index, returning_index if returning_index > order_index else None)
        returning = tail.part(returning_index + 1, order_index if order_index > returning_index else None)
        if order.part(order.find("LIMIT")).has("OFFSET", ","):
            raise Unsupported("an offset in UPDATE or DELETE is not supported; use a subquery")
        is_update = tokens.word(start) == "UPDATE"
        assignments: list[Assignment] = []
        if is_update:
            set_index, from_index = body.find("SET"), body.find("FROM")
            written, others = body.part(0, set_index), body.part(from_index + 1)
            assignments = self._assignments(body.part(set_index + 1, from_index))
        else:
            separator = body.find("USING") if body.word(0) == "FROM" else body.find("FROM")
            written, others = body.part(int(body.word(0) == "FROM"), separator), body.part(separator + 1)
        targets = self._sources(written, tokens.part(0, start))
        tables = [written, others]
        if self._dialect == "mysql" and others:  # In this form, the first table list only refers to tables in the second list.
            aliases = {target.name for target in targets}
            targets, tables = [source for source in self._sources(others, tokens.part(0, start)) if source.alias in aliases], [others]
        if not targets or (is_update and not assignments):
            raise Unsupported("it cannot be parsed, because it names no table or column to write")
        where = tokens.part(where_index + 1, tail_index)
        if any(level.has(":=") for each in (*tables, where) for level in (each, *each.groups())):
            raise Unsupported("it assigns to a variable while selecting rows, and AT mode would evaluate that assignment twice")
        is_joined = bool(others) or written.has(*_JOINS, "(")
        aliases = {each.alias for each in assignments} if is_update else {target.alias for target in targets}
        if self._dialect == "mysql" and is_joined and "" not in aliases:
            tables = [self._with_shared_locks(each, aliases, tokens.part(0, start)) for each in tables]
        search = f"FROM {', '.join(self._with_locking_subqueries(each) for each in tables if each)}"
        return Modification(
            kind=Kind.UPDATE if is_update else Kind.DELETE,
            text=tokens.text,
            assignments=tuple(assignments),
            returning=", ".join(
                f"{targets[0].qualifier}.*" if each.text == "*" and not is_joined else each.text for each in returning.split(",")
            ),
            with_clause=self._with_locking_subqueries(tokens.part(0, start)),
            head=tokens.part(0, where_index).text,
            first_assignment_index=len(tokens.part(0, tokens.find("SET", start=first) + 1).text),
            where=where.text,
            tail=tail.text,
            targets=tuple(targets),
            is_joined=is_joined,
            is_repeatable=not _calls_function(where) and not any(level.has(*_UNREPEATABLE) for level in (where, *where.groups())),
            equalities=() if is_joined else tuple(self._equalities(where)),
            search=f"{search} WHERE {self._with_locking_subqueries(where)}" if where else search,
            order=order.text if order.has("LIMIT") else f"{order.text} LIMIT {UNLIMITED}",
        )

    def _equalities(self, condition: Tokens) -> Iterator[tuple[str, tuple[str, ...]]]:
        has_alternatives = condition.has("OR", "XOR", "CASE", "SELECT") or (self._dialect == "mysql" and condition.has("||"))
        for term in () if has_alternatives else condition.split("AND"):
            while term.word(1) == ".":
                term = term.part(2)
            if len(term) == 1 and (group := _group_at(term, 0)):
                yield from self._equalities(group)
            elif term.word(1) == "=":
                yield self._name(term[0]), (term.part(2).text.strip(),)
            elif term.word(1) == "IN" and (group := _group_at(term, 2)):
                yield self._name(term[0]), tuple(each.text.strip() for each in group.split(","))

    def _with_shared_locks(self, tables: Tokens, written: set[str], with_clause: Tokens) -> Tokens:
        """Rewrites the joined tables that are read but not written, turning each into a derived table.

        A derived table takes shared locks even within SELECT ... FOR UPDATE.
        """
        found, start = list(tables), len(tables) + 1
        for item in reversed(tables.split(*_JOINS)):
            start -= len(item) + 1
            source, end = self._source(item, 0, needs_as=False)
            if source is None or source.alias in written or source not in self._sources(item, with_clause):
                continue
            if item.word(end) not in ("USE", "FORCE", "IGNORE", "PARTITION") and (not source.schema or source.alias != source.name):
                derived = f"(SELECT * FROM {item.part(0, end).text} LOCK IN SHARE MODE) AS {source.qualifier}"
                found[start : start + end] = [Token(" ", derived, "")]
        return Tokens(found)

    def _with_locking_subqueries(self, tokens: Tokens) -> str:
        """Returns the SQL text with a locking clause added to its subqueries, so that they read the latest rows even inside a SELECT.

        In InnoDB, a subquery of a write reads the latest rows with shared locks, whereas a subquery of a SELECT reads the transaction's
        snapshot unless it has a locking clause.
        """
        if self._dialect != "mysql":
            return tokens.text
        pieces: list[str] = []
        for token in tokens:
            text = token.text
            if (inner := token.inner) is not None and token.word == "(":
                needs_lock = inner.word(0) in ("SELECT", "WITH") and inner.has("FROM") and not inner.has(*_LOCKS)
                text = f"({self._with_locking_subqueries(inner)}{' LOCK IN SHARE MODE' * needs_lock})"
            pieces.append(token.gap + text if pieces else text)
        return "".join(pieces)

    def _assignments(self, tokens: Tokens) -> list[Assignment]:
        found = []
        for assignment in tokens.split(","):
            if not assignment:
                continue
            left, right = assignment.part(0, assignment.find("=", ":=")), assignment.part(assignment.find("=", ":=") + 1)
            if not left or not right:
                raise Unsupported("it cannot be parsed, because an assignment is incomplete")
            if (columns := _group_at(left, 0)) is not None:
                found += [Assignment("", self._name(each[0]), "") for each in columns.split(",") if each]
            elif self._dialect == "mysql":
                found.append(Assignment(left[-3].name if left.word(len(left) - 2) == "." else "", left[-1].name, right.text))
            else:
                found.append(Assignment("", self._name(left[0]), right.text if len(left) == 1 else ""))
        return found

    # Tables

    def _after_modifiers(self, tokens: Tokens, verb_index: int) -> int:
        index = verb_index + 1
        if self._dialect == "sqlite" and tokens.word(verb_index) == "REPLACE":
            raise Unsupported("REPLACE deletes rows that SQLite does not report; use ON CONFLICT DO UPDATE")
        if tokens.word(index) == "OR" and tokens.word(index + 1) not in _MODIFIERS:
            raise Unsupported(f"the OR {tokens.word(index + 1)} clause is not supported; use ON CONFLICT")
        while tokens.word(index) in _MODIFIERS and (self._dialect != "postgres" or tokens.word(index) == "INTO"):
            index += 1
        index += tokens.word(verb_index) == "DELETE" and tokens.word(index) == "QUICK"
        return index

    def _sources(self, tokens: Tokens, with_clause: Tokens) -> list[Source]:
        """Returns the tables of a FROM clause, excluding subqueries, functions and common table expressions."""
        common = {self._name(each[each.word(0) == "RECURSIVE"]) for each in with_clause.part(1).split(",") if each}
        found = []
        for item in tokens.split(*_JOINS):
            if (group := _group_at(item, 0)) is not None:
                found += self._sources(group, with_clause) if group.word(0) not in ("SELECT", "WITH", "VALUES") else []
            elif item.word(0) != "LATERAL":
                source, end = self._source(item, int(item.word(0) == "ONLY" and self._dialect == "postgres"), needs_as=False)
                if source is not None and item.word(end) != "(" and (source.schema or source.name not in common):
                    found.append(source)
        return found

    def _source(self, tokens: Tokens, start: int, *, needs_as: bool) -> tuple[Source | None, int]:
        """Parses a table name and its alias. Returns a pair: the table (or None if there is no table name), and the index of the next
        token.
        """
        end = start + 1
        while tokens.word(end) == "." and end + 1 < len(tokens) and tokens[end + 1].name:
            end += 2
        if start >= len(tokens) or not tokens[start].name:
            return None, start
        name = alias = tokens[end - 1]
        schema = self._name(tokens[end - 3]) if end - start > 1 else ""
        qualifier = tokens.part(start, end).text if self._dialect == "mysql" else name.text
        has_as = tokens.word(end) == "AS"
        if end + has_as < len(tokens) and tokens[end + has_as].name and (has_as or not (needs_as or tokens.word(end) in _NO_ALIAS)):
            alias, end = tokens[end + has_as], end + has_as + 1
            qualifier = alias.text
        return Source(schema, self._name(name), self._name(alias), qualifier), end

    def _name(self, token: Token) -> str:
        """Returns the name of an identifier. PostgreSQL folds unquoted names to lowercase."""
        return token.name.translate(_FOLDED) if self._dialect == "postgres" and token.name == token.text else token.name


def _verb_index(tokens: Tokens) -> int:
    """Returns the index of the first word after a WITH clause."""
    return tokens.find("SELECT", "VALUES", *_WRITES) if tokens.word(0) == "WITH" else 0


def _group_at(tokens: Tokens, index: int) -> Tokens | None:
    return tokens[index].inner if tokens.word(index) == "(" else None


def _may_read(tokens: Tokens) -> bool:
    """Returns True if an expression might read a table."""
    return _calls_function(tokens, _TABLE_FREE) or any(level.has("SELECT", "TABLE") for level in tokens.groups())


def _calls_function(tokens: Tokens, ignored: tuple[str, ...] = ()) -> bool:
    """Returns True if the tokens call any function other than an aggregate or one of the `ignored`. A type's modifier is not a call."""
    return any(
        token.word not in _AGGREGATES and token.word not in _NO_FUNCTIONS and token.word not in ignored
        for level in (tokens, *tokens.groups())
        for index, token in enumerate(level)
        if token.name and level.word(index + 1) == "(" and level.word(index - 1) != "::"
    )
