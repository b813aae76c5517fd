"""A table's way from its file to a prediction. `task.py` makes the task `table` of these parts.

Each file imports only those above it.

    settings    about.py         what the core knows of the task without loading it
                data/table_schema.py        the swarm's description of the columns
                config.py        the settings of the task

    read        reading.py       one file, as columns of text
                scaling.py       the centre and the spread of a column of numbers, and its wrong cells
                early_cells.py   the prices and dates of editions 1 and 2
                columns.py       what a column holds, and its values
                grouping.py      the column that says which rows belong together
                timing.py        the column that says which rows are the newest
                own_table.py     a member's files as one table, with each row in a split
                splitting.py     the splits that count: by groups, and as the ledger has them

    describe    identifying.py   the columns that identify people
                fit.py           what a member's table has that the schema lacks, and the reverse
                units.py         a member's columns that seem to be in another unit
                describing.py    the schema, from the founder's table

    encode      inputs.py        the network's inputs, from values
                cache.py         parsed rows on disk
                examples.py      a split's examples, own or shared

    model       network.py       the layers, which read each number as waves too
                recipe.py        how they are trained, by the size of the founder's table
                model.py         the model of a swarm's settings, and its loss
                alone.py         the model that a member would get alone

                summary.py       what a member leaves for friends who come at other times, and their model
    score       predictions.py   the prediction for each row; an export's `predict.py` runs this too
                answering.py     what `try` answers
                overview.py      what the founder is shown of a new table
                inspecting.py    a new swarm's settings, without torch
                export.py        the exported folder

    use         own_model.py     whether a member gets the common model, or one of its own
                newest.py        lets a model learn the newest rows
                commands.py      those two and `swarm add`, as the commands ask for them

What other tasks share is elsewhere: cells, rows and splits in `data/sources/`, and the scores by class in
`trainer/scoring.py`.
"""
