"""Each command of the playground's shell. It asks playground.py, and prints the answer or becomes etcd-backup."""

import json
import os
import signal
import socket
import sys

signal.signal(signal.SIGINT, signal.SIG_DFL)
line = [os.path.basename(sys.argv[0]), *sys.argv[1:]]
if line[0] == "jq":
    # This computer has no jq, and the README's restore ends with it.
    is_test = line[1:-1] == ["-e", '.stage == "done" and .healthy != false']
    if line[1:-1] != ["-r", ".text // .errorMessage"] and not is_test:
        sys.exit("jq isn't installed. Without it, the playground only knows the two filters of the README's restore.")
    with open(line[-1]) as file:
        response = json.load(file)
    if is_test:
        sys.exit(response.get("stage") != "done" or response.get("healthy") is False)
    print(response.get("text", response.get("errorMessage", "null")))
    sys.exit()
connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
connection.connect(os.environ["PLAYGROUND"])
connection.send(json.dumps({"pid": os.getpid(), "line": line, "variables": dict(os.environ)}).encode())
message, clock, _, _ = socket.recv_fds(connection, 1 << 20, 2)
answer = json.loads(message)
if "error" in answer:
    sys.exit(answer["error"])
if "outfile" in answer:
    try:
        with open(answer["outfile"], "w") as file:
            json.dump(answer["response"], file)
    except OSError as error:
        sys.exit(str(error))
if "text" in answer:
    print(answer["text"])
    sys.exit()
for file in (connection.fileno(), *clock):
    os.set_inheritable(file, True)
os.execve(answer["line"][0], answer["line"], {**answer["environment"], "EMULATED_CLOCK": "{} {}".format(*clock)})
