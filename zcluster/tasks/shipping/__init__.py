"""Code shipping: how the functions, classes, globals and set-up of a program reach its runners."""
