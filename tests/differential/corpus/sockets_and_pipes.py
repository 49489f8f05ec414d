"""Sockets and connections work as arguments and as results, and closing them ends the stream."""

import socket

from pools import Pool, context


def greet(connection):
    with connection:
        connection.sendall(b"hello")


def open_pipe():
    reader, writer = context.Pipe(duplex=False)
    writer.send("through a pipe")
    return reader


def open_socket():
    near, far = socket.socketpair()
    greet(near)
    return far


if __name__ == "__main__":
    with Pool(2) as pool:
        pool.submit(abs, 0).result()  # so that forked workers do not inherit the sockets
        near, far = socket.socketpair()
        pool.submit(greet, far).result()
        far.close()
        print(near.makefile().read())
        print(pool.submit(open_pipe).result().recv())
        late = pool.submit(open_socket)
    print(late.result().makefile().read())  # the worker that sent it has ended
