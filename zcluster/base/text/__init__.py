"""Text for people, wherever it is shown.

escaping      users' text, made safe for terminals and pages
log_records   the same escaping for the messages and tracebacks in a log
formatting    tables, sizes, counts and durations
wrapping      prose, broken between words to fit a terminal
engine_words  Raft's and Paxos's own terms
notebook      HTML views for notebooks
svg, labels   the parts of a picture, and the space that its text takes
addresses     addresses without their passwords
notices       a line on the standard error of a user's program
"""
