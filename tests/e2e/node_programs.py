"""The paths of the programs that tests start in place of a replica."""

from pathlib import Path

DIVERGING = str(Path(__file__).with_name("diverging_node.py"))
FAULTY = str(Path(__file__).with_name("faulty_node.py"))
LINKED = str(Path(__file__).with_name("linked_node.py"))
LOADING = str(Path(__file__).with_name("loading_node.py"))
OLDER = str(Path(__file__).with_name("older_node.py"))
