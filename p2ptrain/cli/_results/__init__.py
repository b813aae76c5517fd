"""Commands for results: exports, evaluations, reports and credit."""
