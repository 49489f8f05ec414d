"""The measurements of docs/reference/performance.md. `bin/benchmarks` runs them; README.md here says how."""
