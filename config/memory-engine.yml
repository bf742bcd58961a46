# A member that keeps its keys in memory: for tests, and to measure the cost of an engine.
# The WAL is still on disk, and the keys are rebuilt from it after a restart.
# Risk: memory grows with the data; a restart replays the whole WAL.

name: memory
data-dir: /tmp/quorate-memory

quorate:
  engine: memory
