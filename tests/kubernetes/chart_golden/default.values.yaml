# The default values.
