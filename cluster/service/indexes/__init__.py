"""Builds the declared indexes in this node's memory, and finds the candidates of listings in them.

`Indexes` follows the declarations and chooses an index for each listing. An `Index` keeps its `IndexTable` up to date.
`narrow` translates a condition into ranges of keys, a `Plan` reads the rows within them, and `IndexSearch` pins their
states. See "Indexes" in docs/internals/architecture.md.
"""
