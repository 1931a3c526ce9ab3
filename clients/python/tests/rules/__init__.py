"""Tests of the rules, without nodes or waits."""
