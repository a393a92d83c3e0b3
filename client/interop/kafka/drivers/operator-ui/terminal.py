"""Runs a program in a pseudo-terminal and copies its output, without control sequences, to standard output."""

import fcntl
import os
import pty
import re
import signal
import struct
import sys
import termios

ROWS, COLUMNS = 40, 200
MOVES_CURSOR = re.compile(rb"\x1b\[[\d;]*H")
CONTROL = re.compile(rb"\x1b\[[\d;?<>=$]*[A-Za-z]")

pid, terminal = pty.fork()
if pid == 0:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # The program must end with its terminal, even under nohup.
    fcntl.ioctl(0, termios.TIOCSWINSZ, struct.pack("HHHH", ROWS, COLUMNS, 0, 0))
    os.execv(sys.argv[1], sys.argv[1:])

pending = b""
while True:
    try:
        pending += os.read(terminal, 1 << 16)
    except OSError:  # The program has exited.
        break
    lines, _, pending = MOVES_CURSOR.sub(b"\n", pending).rpartition(b"\n")
    print(CONTROL.sub(b"", lines).decode(errors="replace"), flush=True)
