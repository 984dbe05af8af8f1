"""Read-only queries over the state.

Start with `views` for lookups and listings, or `explanation` for the reasons a request cannot start.
`shortages` groups the whole queue by what it lacks, and `holders` finds who has that.
"""
