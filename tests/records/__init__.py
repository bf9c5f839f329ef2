"""Records each test's result and times per commit, so that a long test run can resume.

`pytest --records=DIRECTORY` writes the records, `--resume` skips the tests that have passed, and
`python -m tests.records.report` summarizes them.
"""
