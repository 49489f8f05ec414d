"""Keep the globals of a program current in its runners."""
