"""A cluster's status as data. `problems` has the codes of its problems, with their facts and fixes."""
