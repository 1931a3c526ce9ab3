"""Tests with real nodes. They run the program that the variable QUORATE_BINARY names."""
