"""Reduces a failing program to one from which no statement, wrapper or delay can be removed."""

from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.support.transactions.programs.syntax import PARTS, Api, Kind, Node, Place, is_valid


def shrink(program: Node, api: Api, still_fails: Callable[[Node], bool]) -> Node:
    while True:
        before = program
        for id in [node.id for node in program.walk()]:
            program = next((each for each in _variants(program, id) if is_valid(each, Place(api)) and still_fails(each)), program)
        if program is before:
            return program


def _variants(node: Node, id: int) -> Iterator[Node]:
    """Yields the trees in which the node with this id is removed, replaced by its contents, or has no delay."""
    if node.id == id and node.seconds and node.kind in (Kind.BEGIN, Kind.STEP, Kind.ATTEMPT, Kind.TCC):
        yield replace(node, seconds=0)
    for index, child in enumerate(node.children):
        replacements = [()] if child.id == id else []
        contents = tuple(each for part in child.children for each in part.children) if child.kind in PARTS else child.children
        if child.id == id and contents:
            replacements.append(contents)
        for nodes in (*replacements, *((each,) for each in _variants(child, id))):
            yield replace(node, children=(*node.children[:index], *nodes, *node.children[index + 1 :]))
