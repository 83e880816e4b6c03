"""Tests the fixed-rate client, failure handling and tables without a real server."""

import io
import math
import random
import signal
import socket
import threading
import unittest
from contextlib import redirect_stderr

import large
import latency
from figures import Figure
from runner import Results, Workload, run_all
from systems import LAST_REPLY, System, request
from tables import render, rounded

OWN = System("aikv on disk", "", "aikv", True, ())
PEER = System("Kvrocks", "", "kvrocks", True, ())


class FixedRate(unittest.TestCase):
    def against_stalled_server(self, reply):
        """Runs for 80 ticks against a server that answers nothing until it has received every request."""
        pairs = 80 * latency.PAIRS_PER_TICK // latency.CONNECTIONS
        barrier = threading.Barrier(latency.CONNECTIONS)

        def serve(link):
            received = b""
            while received.count(b"\r\nGET\r\n") < pairs and (data := link.recv(1 << 16)):
                received += data
            barrier.wait()
            link.sendall(reply * pairs)

        def connect():
            client, server = map(self.enterContext, socket.socketpair())
            thread = threading.Thread(target=serve, args=(server,), daemon=True)
            thread.start()
            self.addCleanup(thread.join, 10)
            return client.dup()

        return latency.fixed_rate(connect, 10, 80 * latency.TICK_SECONDS, random.Random(1))

    def test_stall_counts_against_every_scheduled_request(self):
        result = self.against_stalled_server(latency.PAIR_REPLY_PREFIX + latency.VALUES[0] + b"\r\n")
        # These lower bounds follow from the schedule, so they hold on a machine of any speed.
        self.assertGreaterEqual(result.maximum, 79)
        self.assertGreaterEqual(result.p50, 39)

    def test_missing_value_fails_the_run(self):
        with self.assertRaisesRegex(OSError, "unexpected reply"):
            self.against_stalled_server(b"+OK\r\n$-1\r\n")

    def test_heavy_reply_is_checked_across_reads(self):
        heavy = latency.HeavyCommand("ZCARD z", ":12")
        for byte in b":12\r\n" + LAST_REPLY:
            self.assertFalse(heavy.is_done())
            heavy.on_data(bytes([byte]))
        self.assertTrue(heavy.is_done())
        with self.assertRaises(OSError):
            latency.HeavyCommand("ZCARD z", ":12").on_data(b":123\r\n")


def healthy(system, _scale):
    yield "GET", Figure(2000, 3, 5) if system == OWN else Figure(1000, 2, 10)


def report(*functions, rounds=1):
    results = Results()
    with redirect_stderr(io.StringIO()):
        run_all([Workload(run, "Commands", 1) for run in functions], [OWN, PEER], 1, rounds, math.inf, results)
    return render(results, {OWN: [PEER]})


class LargeDataset(unittest.TestCase):
    def test_every_mget_has_the_same_number_of_distinct_keys(self):
        keys = [b"%d" % number for number in range(70)]
        self.assertEqual(large.mgets(keys), [request("MGET", *keys[:32]), request("MGET", *keys[32:64])])


class Runs(unittest.TestCase):
    HEALTHY_ROW = "| GET | 2,000 | 2.0 | 3.00 | **1.5** | 5.00 | 0.50 |"

    def test_failure_spares_other_systems_and_workloads(self):
        def crashing(system, _scale):
            if system == PEER:
                raise OSError("connection reset")
            yield "SET", Figure(100, 100, 100)

        output = report(crashing, healthy)
        self.assertIn("| SET | 100 | failed | 100 | failed | 100 | failed |", output)
        self.assertIn("crashing, Kvrocks: OSError: connection reset", output)
        self.assertIn(self.HEALTHY_ROW, output)

    def test_timeout_keeps_earlier_rows(self):
        def hanging(_system, _scale):
            yield "bytes", 100
            signal.raise_signal(signal.SIGALRM)

        output = report(hanging, healthy)
        self.assertIn("| bytes | 100 | 1.0 |", output)
        self.assertIn("OutOfTime", output)
        self.assertIn(self.HEALTHY_ROW, output)

    def test_three_rounds_give_a_median_and_a_range(self):
        def row(rounds):
            samples = {OWN: iter([300, 100, 800]), PEER: iter([100, 200, 200])}

            def varying(system, _scale):
                yield "bytes", next(samples[system])

            return report(varying, rounds=rounds).splitlines()[-1]

        self.assertEqual(row(3), "| bytes | 300 (100–800) | **1.5** (0.50–4.0) |")
        self.assertEqual(row(2), "| bytes | 200 | **1.3** |")

    def test_rounding_keeps_significant_digits(self):
        self.assertEqual([rounded(x, 2) for x in (0.00123, 0.999, 1349, math.inf)], ["0.0012", "1.0", "1,300", "-"])
