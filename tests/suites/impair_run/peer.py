"""Both ends of the transfers in the tests of `impair run`: serve | get BYTES | put BYTES | datagram | ping"""
import socket
import sys
import threading
import time

PORT = 9000
HOST = ("host.vswitch.internal", PORT)


def receive(connection):
    """Reads a stream, and describes it with its size and the Mbit/s after its first chunk."""
    first = size = len(connection.recv(65536))
    start = time.monotonic()
    while chunk := connection.recv(65536):
        size += len(chunk)
    return f"received {size} at {(size - first) * 8e-6 / (time.monotonic() - start):.2f}"


def answer(connection):
    with connection:
        verb, number = connection.recv(32, socket.MSG_WAITALL).split()
        if verb == b"get":
            connection.sendall(bytes(int(number)))
        else:
            print(receive(connection), flush=True)


def print_datagrams(udp):
    while True:
        print(udp.recv(100).decode(), flush=True)


def request(verb, number):
    connection = socket.create_connection(HOST)
    connection.sendall(f"{verb} {number}".ljust(32).encode())
    return connection


match sys.argv[1:]:
    case ["serve"]:
        udp = socket.socket(type=socket.SOCK_DGRAM)
        udp.bind(("127.0.0.1", PORT))
        threading.Thread(target=print_datagrams, args=[udp]).start()
        listener = socket.create_server(("127.0.0.1", PORT))
        print("listening", flush=True)
        while True:
            threading.Thread(target=answer, args=[listener.accept()[0]]).start()
    case ["get", size]:
        print(receive(request("get", size)))
    case ["put", size]:
        request("put", size).sendall(bytes(int(size)))
    case ["datagram"]:
        socket.socket(type=socket.SOCK_DGRAM).sendto(b"last words", HOST)
    case ["ping"]:
        icmp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP)
        icmp.connect(HOST)
        start = time.monotonic()
        icmp.send(b"\x08" + bytes(7))
        icmp.recv(100)
        print(f"{(time.monotonic() - start) * 1000:.2f}")
