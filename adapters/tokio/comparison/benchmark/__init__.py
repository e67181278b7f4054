"""The modules of `compare.py`.

- `cases`: the features, and the systems that are measured for each.
- `build`: builds the programs, also against an older commit.
- `processes`: runs processes, and reads their CPU time.
- `postgres`: starts PostgreSQL servers.
- `clusters`: starts the processes of one system, and runs a load on them.
- `measure`: runs the systems of a case in turns.
- `tables` and `picture`: present the results.
- `studies`: runs the programs that measure something other than a steady load.
"""
