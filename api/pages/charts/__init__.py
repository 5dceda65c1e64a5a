"""PURE: draws charts as SVG that needs no script."""
