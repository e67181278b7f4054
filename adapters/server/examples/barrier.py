"""The barrier of a saga: performs each operation once in the database of a service.

A worker may repeat an operation, and a slow one may begin an action after its compensation. The operations of
a step therefore share a table with a unique key, which they change in the same transaction as the data of the
service. Works with SQLite and PostgreSQL; `docs/protocols/guides/saga-barrier.md` explains the statements.
"""

TABLE = """
CREATE TABLE IF NOT EXISTS saga_barrier (
    saga TEXT NOT NULL,
    step INTEGER NOT NULL,
    operation TEXT NOT NULL,
    result TEXT,
    PRIMARY KEY (saga, step, operation)
)"""
ENTER = "INSERT INTO saga_barrier (saga, step, operation) VALUES (?, ?, ?) ON CONFLICT DO NOTHING"
SAVE = "UPDATE saga_barrier SET result = ? WHERE saga = ? AND step = ? AND operation = 'action'"
LOAD = "SELECT result FROM saga_barrier WHERE saga = ? AND step = ? AND operation = 'action'"


class Barrier:
    """The barrier in the transaction of a cursor. `mark` is the placeholder of the database's driver."""

    def __init__(self, cursor, mark="?"):
        self.cursor, self.mark = cursor, mark

    def execute(self, statement, *parameters):
        self.cursor.execute(statement.replace("?", self.mark), parameters)

    def enters(self, saga, step, operation):
        """True for the first transaction that asks."""
        self.execute(ENTER, saga, step, operation)
        return self.cursor.rowcount == 1

    def action(self, saga, step, perform):
        """Performs an action once, and returns its result, a text. `None` if a compensation came first."""
        if self.enters(saga, step, "action"):
            result = perform()
            self.execute(SAVE, result, saga, step)
            return result
        self.execute(LOAD, saga, step)
        return self.cursor.fetchone()[0]

    def compensation(self, saga, step, perform):
        """Compensates an action once.

        Without an action there is nothing to undo, but a late one is blocked.
        """
        is_without_action = self.enters(saga, step, "action")
        if self.enters(saga, step, "compensation") and not is_without_action:
            perform()
