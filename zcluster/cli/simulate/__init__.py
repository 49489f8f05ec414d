"""The commands that need no cluster: the simulator and the checker. Each is in the file of its name."""
