"""The commands that show what a cluster does. Each is in the file of its name."""
